"""Reduces a case to the smallest one with the same verdict."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from msgspec.structs import replace

from chaos.handlers.generator import follow_rules
from chaos.handlers.trees import CHOSEN_BY_CAMPAIGN, Case, Data, Tool, list_defaults


def shrink(case: Case, still_fails: Callable[[Case], bool]) -> Case:
    tried = {case}
    kept = {name: getattr(case, name) for name in CHOSEN_BY_CAMPAIGN}
    start = 0
    while True:
        candidates = list(enumerate(_simplify(case)))
        # The candidates before the last success have just been tried in a similar form, so they go last.
        for at, candidate in candidates[start:] + candidates[:start]:
            smaller = follow_rules(replace(candidate, **kept))
            is_new = smaller not in tried
            tried.add(smaller)
            if is_new and still_fails(smaller):
                case = smaller
                start = at
                break
        else:
            return case


def _simplify(value: Any) -> Iterator[Any]:
    """Yield the value with one part removed, replaced by its own block, or set to its default."""
    if isinstance(value, Data):
        chosen = {name: default for name, default in list_defaults(type(value)) if getattr(value, name) != default}
        yield from (replace(value, **{name: default}) for name, default in chosen.items())
        yield from (replace(value, **{name: simpler}) for name in chosen for simpler in _simplify(getattr(value, name)))
        if isinstance(value, Tool):
            yield from (replace(value, call=simpler) for simpler in _simplify(value.call))
    elif isinstance(value, tuple):
        for at, part in enumerate(value):
            for block in ((), getattr(part, "body", ()), getattr(part, "other", ())):
                yield (*value[:at], *block, *value[at + 1 :])
        for at, part in enumerate(value):
            yield from ((*value[:at], simpler, *value[at + 1 :]) for simpler in _simplify(part))
