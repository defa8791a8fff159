"""Compares how often a documented program needs a person, with and without its `strict` and `one_write`."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any
from unittest.mock import patch

import pytest
from tenure import testing
from tenure.testing._explore.occurrence import Occurrence

# Takes a function that loads a program's source, and returns the handler, its payload and the mock on which it acts.
Build = Callable[[Callable[..., Any]], tuple[Any, object, Any]]


def without_one_write(source: str) -> str:
    return re.sub(r"one_write=(True|\[.*?\])(, )?", "", source)


def without_options(source: str) -> str:
    return without_one_write(source).replace("strict=True", "strict=False")


def count_reviews(build: Build, edit: Callable[[str], str], **options: Any) -> tuple[testing.Exploration, int]:
    """Explore the edited program, and count the doubts that the simulated operator settles, which no report lists."""
    settling = patch.object(Occurrence, "_resolve_doubt", autospec=True, side_effect=Occurrence._resolve_doubt)
    with settling as settle, pytest.MonkeyPatch.context() as monkeypatch:
        # These programs are not random, so a finding needs no confirmation.
        monkeypatch.setattr("tenure.testing._explore.search.CONFIRMING_BASELINES", 0)

        def load(source: str, name: str = "program", **fakes: object) -> Any:
            module = ModuleType(name)
            monkeypatch.setitem(sys.modules, name, module)
            exec(compile(edit(source), f"{name}.py", "exec", dont_inherit=True), vars(module))
            vars(module).update(fakes)
            return module

        handler, payload, action = build(load)
        return testing.explore(handler, payload=payload, effects={"action": action}, **options), settle.call_count


def assert_strict_adds_no_review(build: Build, limit: int = 1_000) -> None:
    """Compare under 429s, and under crashes and deploys. Above ``limit`` scenarios of each, a seeded sample runs."""
    for faults in (["rejection"], ["crash", "hand_over", "shutdown"]):
        found, reviews = count_reviews(build, str, faults=faults, limit=limit)
        found.assert_ok()
        lenient, lenient_reviews = count_reviews(build, without_options, faults=faults, limit=limit)
        lenient.assert_ok()
        assert reviews <= lenient_reviews
    careless, _ = count_reviews(build, without_one_write, faults=["rejection"])
    assert careless.held, "the program is not strict, or has met no 429"
