"""Names the tools, request options and usage counters that may cost money, but that Tenure cannot price.

The lists here hold what is known to be free or priced. Everything else is named, so a new tool gives a warning.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

from tenure._base.notices import warn_once
from tenure._jobs.account import Account

# Tools that the caller runs, and hosted tools that cost only their model tokens.
FREE_TOOLS = re.compile(
    r"function(_declarations)?|custom|namespace|local_shell|apply_patch|computer(_use|_use_preview|_toolset)?|bash"
    r"|text_editor|memory|browser_toolset|wait|clock|mcp(_servers?|_toolset|_toolset_reference)?|web_fetch|url_context"
    r"|tool_search(_tool_\w+)?|tool|invalid_tool"
)
# Hosted tools whose use a response reports. Chat completions do not report it. The fee of
# web_search_preview can be higher than the listed one.
PRICED_TOOLS = re.compile(r"web_search|file_search|image_generation|advisor|google_search(_retrieval)?")
PAID_OPTIONS = ("web_search_options", "search_parameters", "enable_search")
VERSION = re.compile(r"_\d{4}_?\d\d_?\d\d$")
# A router's model with options, as in openai/gpt-4o-mini:online.
VARIANT = re.compile(r"([^:]+/[^:]+)(:[a-z][a-z:-]*)")

_TOKEN_WORDS = (
    "prompt|completion|input|output|total|cached?|read|write|creation|hit|miss|reasoning|thoughts?|thinking"
    "|candidates|response|generation|content|tool|use|text|audio|image|video|num|billable"
)
# The fields of a usage that are priced, that divide a priced count, or that measure speed.
KNOWN_COUNTERS = re.compile(
    rf"(({_TOKEN_WORDS})_)+tokens?(_count|_by_modality)?|\w*(tokens?|cache|cost)_details|cache_creation|details"
    r"|cost|cost_in_usd_ticks|iterations|requests|request_count|request_usage_entries|grounding_tool_count"
    r"|web_(search|fetch)_requests|tool_search_requests|image_gen|web_search"
    r"|\w*(latency|per_sec|ttft)\w*|(queue|prompt|completion|total)_time|time_\w+"
)
NAME_LENGTH_MAX = 80
DEPTH_MAX = 3


def warn_if_capped(account: Account, names: Iterable[str]) -> None:
    """Warn about fees that are not counted, if the run has a cap that they escape."""
    for name in names:
        if account.caps_dollars:
            warn_unpriced(name)


def warn_unpriced(name: str) -> None:
    warn_once(
        "%s may cost money that Tenure cannot count, so the cap in dollars does not cover it. "
        "Record what is missing with run.spend(usd=...)",
        name[:NAME_LENGTH_MAX],
    )


def unpriced_in_request(path: str, body: dict[str, Any]) -> Iterator[str]:
    """Yield a phrase for each option, plugin, model variant and tool of a request that may have an unknown fee."""
    for option in PAID_OPTIONS:
        if body.get(option) not in (None, False):
            yield f"the option {option}"
    for plugin in _objects(body.get("plugins")):
        if plugin.get("enabled") is not False:
            yield f"the plugin {plugin.get('id')}"
    model = str(body.get("model"))
    variant = VARIANT.fullmatch(model)
    if variant and variant[2] not in (":free", ":latest"):
        yield f"the model variant {variant[2]}"
    is_completion = path.endswith("/completions")
    # A search model charges for searches even without ``web_search_options``. With it, the fee is reported above.
    if is_completion and "web_search_options" not in body and "-search" in model:
        yield f"the search of model {model}"
    for name in _tool_names(body):
        is_priced = PRICED_TOOLS.fullmatch(name) and not is_completion  # Chat completions do not report a tool's use.
        if not is_priced and not FREE_TOOLS.fullmatch(name):
            yield f"the tool {name}"


def _tool_names(body: dict[str, Any]) -> Iterator[str]:
    """Yield the kinds of tools that a request offers, without versions. Omit some that are known to be free."""
    for tool in _objects(body.get("tools")):
        kind = tool.get("type")
        if kind == "shell" and _is_local(tool.get("environment")):
            continue
        if isinstance(kind, str):
            names = [kind]
        elif "name" in tool:  # Anthropic's functions have only a name.
            continue
        else:  # Gemini has a key for each tool.
            names = [_snake(key) for key, value in tool.items() if value is not None]
        # Gemini runs code for the price of its tokens. Anthropic's tool has a version in its name, and a fee.
        yield from (VERSION.sub("", name) for name in names if name != "code_execution")
    yield from _bedrock_tool_names(body.get("toolConfig"))


def _bedrock_tool_names(config: object) -> Iterator[str]:
    """Yield the names of the tools that Bedrock runs itself."""
    if not isinstance(config, dict):
        return
    for tool in _objects(config.get("tools")):
        system_tool = tool.get("systemTool")
        if isinstance(system_tool, dict):
            yield str(system_tool.get("name"))


def unpriced_item(kind: object, name: object, environment: object) -> str | None:
    """Return the unpriced tool that an item of a response's output has called, if any."""
    if kind == "server_tool_use" and isinstance(name, str):  # Anthropic
        tool = "code_execution" if name.endswith("code_execution") else name
    elif isinstance(kind, str) and kind.endswith("_call") and kind != "server_tool_call":  # OpenAI
        tool = kind.removesuffix("_call")
    else:
        return None
    if tool == "shell" and _is_local(environment):
        return None
    is_known = FREE_TOOLS.fullmatch(tool) or PRICED_TOOLS.fullmatch(tool)
    return None if is_known else f"the tool {tool}"


def unpriced_counters(counters: object, path: str) -> Iterator[str]:
    """Yield the fields of a provider's usage that are not known, and that hold a number above zero."""
    for name, value in _items(counters):
        if name == "server_tool_use" and path == "usage":  # Anthropic nests one counter for each tool here.
            yield from unpriced_counters(value, f"{path}.{name}")
        elif value and not _is_known_counter(name) and _has_positive_number(value, DEPTH_MAX):
            yield f"the counter {path}.{name}"


def _has_positive_number(value: object, depth: int) -> bool:
    """Return whether a value is a number above zero, or contains one within ``depth`` levels. True is no number."""
    if isinstance(value, (int, float)):
        return value > 0 and value is not True
    inner = value if isinstance(value, list) else (each for _, each in _items(value))
    return depth > 0 and any(_has_positive_number(each, depth - 1) for each in inner)


def _items(value: object) -> Iterable[tuple[object, object]]:
    """Return the fields of a mapping or a pydantic model. Other objects cannot hold unknown counters, and give none."""
    if hasattr(value, "__pydantic_extra__"):
        return {**vars(value), **(value.__pydantic_extra__ or {})}.items()
    return value.items() if isinstance(value, Mapping) else ()


@lru_cache(maxsize=1024)
def _is_known_counter(name: object) -> bool:
    return KNOWN_COUNTERS.fullmatch(_snake(str(name))) is not None


def _is_local(environment: object) -> bool:
    kind = environment.get("type") if isinstance(environment, dict) else getattr(environment, "type", None)
    return kind in (None, "local")


def _snake(name: str) -> str:
    return re.sub(r"(?<=[a-z])[A-Z]", r"_\g<0>", name).lower()


def _objects(values: object) -> list[dict[str, Any]]:
    return [each for each in values if isinstance(each, dict)] if isinstance(values, list) else []
