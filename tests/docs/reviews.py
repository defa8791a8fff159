"""Compares how often a documented program needs a person, with and without its `strict` and `one_write`."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any
from unittest.mock import patch

import pytest
from tenure.testing import Exploration
from tenure.testing._explore.occurrence import Occurrence

Load = Callable[..., Any]


def without_one_write(source: str) -> str:
    return re.sub(r"one_write=(True|\[.*?\])(, )?", "", source)


def without_options(source: str) -> str:
    return without_one_write(source).replace("strict=True", "strict=False")


def count_reviews(explore: Callable[[Load], Exploration], edit: Callable[[str], str]) -> tuple[Exploration, int]:
    """Explore the edited program, and count the doubts that the simulated operator settles, which no report lists."""
    settling = patch.object(Occurrence, "_resolve_doubt", autospec=True, side_effect=Occurrence._resolve_doubt)
    with settling as settle, pytest.MonkeyPatch.context() as monkeypatch:

        def load(source: str, name: str = "program", **fakes: object) -> Any:
            module = ModuleType(name)
            monkeypatch.setitem(sys.modules, name, module)
            exec(compile(edit(source), f"{name}.py", "exec", dont_inherit=True), vars(module))
            vars(module).update(fakes)
            return module

        return explore(load), settle.call_count


def assert_strict_adds_no_review(explore: Callable[[Load], Exploration]) -> None:
    """``explore`` loads its program with the function that it is given, and explores the handler."""
    found, reviews = count_reviews(explore, str)
    found.assert_ok()
    lenient, lenient_reviews = count_reviews(explore, without_options)
    lenient.assert_ok()
    assert reviews <= lenient_reviews
    careless, _ = count_reviews(explore, without_one_write)
    assert careless.held, "the program is not strict, or has met no 429"
