"""No command or read executes more code beside ten times the state, unless its answer is larger.

Counting executed lines is exact, so small states suffice. It misses the work inside built-in functions such as
``sorted``, which ``python -m bench cost`` finds by timing the same calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bench.cost import timing
from bench.cost.node import running_node
from bench.cost.scenes import SCENES, Agent, wind_up
from bench.cost.states import DIMENSIONS, GROWN, SCOPES, prepare
from sidecar.core.commands import AnyCommand

SIZE, PAGE_SIZE = 20, 3
# The smallest dimension gains 90 rows, and a loop executes at least one line for each.
NOISE_LINES = 80
# Limits on a scan or an answer. They are lowered below ``SIZE``, so that both states reach them.
BOUNDS: dict[str, int] = {}
# (dimensions, scopes, calls): why their cost is proportional to the state. Each part is a regular expression.
PROPORTIONAL: dict[tuple[str, str, str], str] = {}
NOT_MEASURED = {
    "Connect": "its operations are the unary calls",
    "Watch": "it reads only the retained events, whose number is limited",
    "ObserveLease": "it repeats GetLease",
    "RenewSession": "it waits for a timer, and then proposes RenewSessions",
    "RaiseFeatureLevel": "it asks the peers, and then proposes SetLevel",
    "TransferLeadership": "it does not read the state",
    "ChangeMember": "it does not read the state",
    "TestHooks": "it reads one job and sends over the network",
    "TakeSnapshot": "its result is the whole state",
    "SaveBackup": "its result is the whole state",
    "GetDigest": "its result covers the whole state",
}


class LineCounter(Counter[str]):
    @contextlib.contextmanager
    def measure(self, name: str) -> Iterator[None]:
        lines, before = 0, sys.gettrace()

        def count(frame: Any, event: str, argument: Any) -> Any:
            nonlocal lines
            lines += 1
            return count

        sys.settrace(lambda frame, event, argument: count if frame.f_code.co_filename.startswith(SOURCE) else None)
        try:
            yield
        finally:
            sys.settrace(before)
        self[name] += lines


SOURCE = str(Path(__file__).parents[2] / "sidecar")


async def count_lines(folder: Path, dimension: str, size: int) -> dict[str, LineCounter]:
    counters = {name: LineCounter() for name in SCOPES}
    async with running_node(folder, metrics_jobs_max=5) as node:
        prepare(node)
        DIMENSIONS[dimension](node, size)
        for name, scope in SCOPES.items():
            agent = Agent(node, scope, PAGE_SIZE)
            # The first round fills caches and the history.
            for node.meter in (contextlib.nullcontext, counters[name].measure):
                for scene in SCENES:
                    await scene(agent)
        node.meter = counters["same job"].measure
        await wind_up(Agent(node, GROWN, PAGE_SIZE))
    return counters


def is_proportional(*case: str) -> bool:
    return any(all(map(re.fullmatch, patterns, case)) for patterns in PROPORTIONAL)


@pytest.mark.parametrize("dimension", DIMENSIONS)
def test_cost_grows_only_with_the_answer(dimension: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for bound, value in BOUNDS.items():
        monkeypatch.setattr(bound, value)
    small, large = (
        asyncio.run(count_lines(Path(tempfile.mkdtemp(dir=tmp_path)), dimension, size)) for size in (SIZE, 10 * SIZE)
    )
    grown = [
        f"{call} ({scope}): {small[scope][call]} lines, then {lines}"
        for scope in SCOPES
        for call, lines in large[scope].items()
        if lines > small[scope][call] * (10 if is_proportional(dimension, scope, call) else 1) + NOISE_LINES
    ]
    assert not grown, "\n".join(grown)


async def test_every_call_and_command_is_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: set[str] = set()
    commands: set[type] = set()
    async with running_node(tmp_path) as node:
        apply = node.machine.apply

        def note_command(stamp: Any, request: Any) -> Any:
            commands.add(type(request.command))
            return apply(stamp, request)

        @contextlib.contextmanager
        def note(name: str) -> Iterator[None]:
            calls.add(name.partition(",")[0])
            with monkeypatch.context() as patch:
                patch.setattr(node.machine, "apply", note_command)
                yield

        prepare(node)
        node.meter, agent = note, Agent(node, GROWN, PAGE_SIZE)
        for scene in (*SCENES, wind_up):
            await scene(agent)
    assert node.api.operations.keys() - calls == NOT_MEASURED.keys(), "add the call to bench/cost/scenes.py"
    assert commands == set(AnyCommand.__args__), "add the command to bench/cost/scenes.py"


def test_benchmark_fails_when_an_aim_is_missed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(timing, "RUN_ROUNDS", 1)
    monkeypatch.setattr(timing, "RATIO_MAX", 1e9)
    monkeypatch.setattr(timing, "BLOCK_MAX_S", 0)
    assert not asyncio.run(timing.compare(["triggers"], 10, 1))
    assert re.search(r"\ntriggers +\d+\.\d\d +\d+\.\d\d +\w+", capsys.readouterr().out)
