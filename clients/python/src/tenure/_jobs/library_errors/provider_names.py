"""Identifies the provider that sent an error, and finds the shared limit that is named after it.

A limit has no setting for its provider, so its name is the only evidence. When in doubt, no limit matches: holding the
wrong limit stops unrelated work, whereas holding none costs only a few more rejected requests.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

# For each model provider: a pattern for its hosts, its Python package, and the words that name it in a limit.
_MODEL_PROVIDERS = (
    (r"\.azure\.com$", "", {"azure", "openai", "gpt"}),
    (r"\.openai\.com$", "openai", {"openai", "gpt"}),
    (r"\.anthropic\.com$", "anthropic", {"anthropic", "claude"}),
    (r"(generativelanguage|aiplatform)\.googleapis\.com$", "google.genai", {"google", "gemini", "vertex"}),
    (r"^bedrock.*\.amazonaws\.com$", "bedrock", {"bedrock"}),
    (r"\.x\.ai$", "xai_sdk", {"xai", "grok"}),
    (r"\.groq\.com$", "groq", {"groq"}),
)
_PROVIDER_WORDS = frozenset(word for _, _, words in _MODEL_PROVIDERS for word in words)
# Words that name a limit for any model API, and for one that is not among the providers above.
_MODEL_WORDS = frozenset({"model", "models", "llm", "llms", "inference"})
_SELF_HOSTED_WORDS = frozenset({"vllm", "ollama", "litellm", "gpu"})
_MODEL_PACKAGES = ("litellm", "pydantic_ai", "langchain_", "agents.")
_MODEL_PATH = re.compile(
    r"/(completions|embeddings|v1/responses|v1/messages|converse(-stream)?|model/.+/invoke[\w-]*)$|[gG]enerateContent$"
)


@dataclass(frozen=True)
class Provider:
    """The service that sent an error. ``names`` has the words by which a limit's name may refer to it."""

    host: str = ""
    names: frozenset[str] = frozenset()
    serves_models: bool = False

    def find_limit(self, limits: Sequence[str]) -> str | None:
        """Return the one limit that is named after this provider, or None if there is none or there are several."""
        words = {limit: set(re.findall(r"[a-z]+", limit.lower())) for limit in limits}
        found = [limit for limit in limits if words[limit] & self.names]
        # Fall back to a limit that is named after models in general, unless its name has another provider's.
        if not found and self.serves_models:
            found = [limit for limit in limits if words[limit] & _MODEL_WORDS and not words[limit] & _PROVIDER_WORDS]
        return found[0] if len(found) == 1 else None


def identify_provider(url: str, modules: Sequence[str], header_names: Sequence[str]) -> Provider:
    """Identify a provider by the request's host and path, the modules that raised the error, and the headers."""
    host = url.partition("/")[0]
    for hosts, _, words in _MODEL_PROVIDERS:
        if re.search(hosts, host):
            return Provider(host, frozenset(words), serves_models=True)
    # Use the domain without its ending, such as "slack" for hooks.slack.com.
    names = set(host.split(".")[-2:-1])
    # An unknown host may be a gateway or a self-hosted model. The SDK, the path or the headers then show that.
    words_of_sdks = [words for _, package, words in _MODEL_PROVIDERS if package and _uses(modules, package)]
    is_from_framework = any(module.startswith(_MODEL_PACKAGES) for module in modules)
    limits_tokens = any("ratelimit" in name and "tokens" in name for name in header_names)
    serves_models = bool(words_of_sdks or _MODEL_PATH.search(url) or is_from_framework or limits_tokens)
    names.update(*words_of_sdks)
    if serves_models:
        names |= _SELF_HOSTED_WORDS
    return Provider(host, frozenset(names), serves_models)


def is_model_request(url: str, module: str = "") -> bool:
    """Return whether a request went to a model, by its host and path or by the module that has raised its error."""
    if _MODEL_PATH.search(url):
        return True
    if any(_uses([module], package) for _, package, _ in _MODEL_PROVIDERS if package):
        return True
    # A framework also raises the errors of tools. Assume a model only if there is no URL to show otherwise.
    return not url and module.startswith(_MODEL_PACKAGES)


def _uses(modules: Sequence[str], package: str) -> bool:
    """Return whether one of the modules belongs to a provider's package, or to LiteLLM's adapter for that provider."""
    return any(f"{module}.".startswith((f"{package}.", f"litellm.llms.{package}.")) for module in modules)
