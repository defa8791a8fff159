"""Checks when a documented program needs a person, with and without its `one_write`."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest
from tenure import testing
from tenure.testing._explore.occurrence import Occurrence
from tenure.v1.dedup_pb2 import Record

# Takes a function that loads a program's source, and returns the handler, its payload and the mock on which it acts.
Build = Callable[[Callable[..., Any]], tuple[Any, object, Any]]


def without_one_write(source: str) -> str:
    return re.sub(r"one_write=(True|\[.*?\])(, )?", "", source)


def list_reviews(build: Build, edit: Callable[[str], str], **options: Any) -> tuple[testing.Exploration, list[str]]:
    """Explore the edited program, and list the error of each doubt that the simulated operator settles.

    No report lists those doubts. The error is empty if the process has died inside the effect.
    """
    errors = []
    resolve_doubt = Occurrence._resolve_doubt

    def settle(occurrence: Occurrence, record: Record) -> None:
        errors.append(record.error)
        resolve_doubt(occurrence, record)

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(Occurrence, "_resolve_doubt", settle)
        # These programs are not random, so a finding needs no confirmation.
        monkeypatch.setattr("tenure.testing._explore.search.CONFIRMING_BASELINES", 0)

        def load(source: str, name: str = "program", **fakes: object) -> Any:
            module = ModuleType(name)
            monkeypatch.setitem(sys.modules, name, module)
            exec(compile(edit(source), f"{name}.py", "exec", dont_inherit=True), vars(module))
            vars(module).update(fakes)
            return module

        handler, payload, action = build(load)
        return testing.explore(handler, payload=payload, effects={"action": action}, **options), errors


def assert_no_avoidable_review(build: Build, limit: int = 1_000) -> None:
    """Assert that only a crash inside an effect needs a person. Above ``limit`` scenarios, a seeded sample runs."""
    for faults in (["rejection"], ["hand_over", "shutdown"], ["crash"]):
        found, errors = list_reviews(build, str, faults=faults, limit=limit)
        found.assert_ok()
        assert set(errors) <= ({""} if "crash" in faults else set())
    careless, _ = list_reviews(build, without_one_write, faults=["rejection"])
    assert careless.held, "the program has met no 429"
