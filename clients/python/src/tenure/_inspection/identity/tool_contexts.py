"""The context that a framework passes to a decorated tool, where no adapter stands for it with its loop."""

from __future__ import annotations

import functools
from contextlib import suppress
from typing import Any

from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.identity.arguments import digest
from tenure._inspection.identity.plain_values import plain_values

# Each class, with its attribute that has the application's data.
_CONTEXTS = (("pydantic_ai", "RunContext", "deps"), ("agents", "RunContextWrapper", "context"))


@functools.lru_cache(maxsize=1_024)
def find_data_attribute(cls: type) -> str:
    return next((attribute for module, name, attribute in _CONTEXTS if derives(cls, module, name)), "")


def is_context(value: object) -> bool:
    cls: type = type(value)
    return bool(find_data_attribute(cls))


def data_of(context: object) -> object:
    cls: type = type(context)
    return getattr(context, find_data_attribute(cls))


def identify_context(context: Any) -> object:
    """Return the parts of a context that say which work it is about. One that is plain data counts as a whole."""
    if not hasattr(context, "deps"):  # That of pydantic-ai never is.
        with suppress(TypeError, ValueError, RecursionError):
            digest(context)
            return context
    prompt = getattr(context, "prompt", None)
    return {"data": plain_values(data_of(context)), "prompt": plain_values(prompt)}


def list_agent_runs(arguments: list[Any]) -> list[Any]:
    """Return a value for each context that tells its run of an agent from the others in this process."""
    # The SDK of OpenAI has no ID for a run, so its data itself is compared.
    return [getattr(each, "run_id", None) or data_of(each) for each in arguments if is_context(each)]
