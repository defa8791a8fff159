"""Keeps `make test` fast: a test that starts a Python process must have a marker that puts it into another tier."""

from __future__ import annotations

import os
import sys
from collections.abc import Generator
from typing import Any

import pytest

# The tests in these directories have no tiers: each directory runs as a whole, by its own make target.
UNTIERED = {"page", "applications", "databases", "chart", "recipes", "typescript"}

_started: list[str] = []


def _record_process(event: str, arguments: tuple[Any, ...]) -> None:
    # Small tools such as git are cheap. They also run in cached probes, which would blame whichever test came first.
    if event == "subprocess.Popen" and os.path.basename(os.fsdecode(arguments[0])).startswith(("python", "tenure")):
        _started.append(str(arguments[1]))
    elif event == "os.fork":
        _started.append("a fork")


def pytest_configure() -> None:
    sys.addaudithook(_record_process)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _started.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    yield
    marked = any(item.get_closest_marker(name) for name in ("process", "slow", "sim", "gate", "quick"))
    if _started and not marked and item.path.parent.name not in UNTIERED:
        pytest.fail(f"this test started a process ({_started[0][:200]}): add @pytest.mark.process", pytrace=False)
