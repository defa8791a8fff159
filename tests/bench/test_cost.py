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
from types import CodeType
from typing import Any

import pytest

from bench.cost import kill, timing
from bench.cost.node import running_node
from bench.cost.scenes import SCENES, Agent, listings, monitoring, wind_up
from bench.cost.states import BLOCKED, DIMENSIONS, GROWN, SCOPES, WHO, prepare
from sidecar.core.commands import AnyCommand, DeleteJob
from sidecar.core.kernel.deadlines import Deadlines

SOURCE = str(Path(__file__).parents[2] / "sidecar")
SIZE = 20
PAGE_SIZE = 3
# The smallest dimension gains 90 rows, and a loop executes at least one line for each.
NOISE_LINES = 80
# A little over ten, because the scenes take a few rows from both states.
LINEAR = 11
# Limits on a scan or an answer. They are lowered below ``SIZE``, so that both states reach them.
BOUNDS = {
    "bench.cost.states.STEPS_PER_OCCURRENCE": 2,
    "sidecar.core.extensions.notifications.webhooks.Notifications.limit": 5,
    "sidecar.core.extensions.notifications.webhooks.ORDINARY_ROWS": 5,
    "sidecar.duties.notifier.LATE_CHECK_BATCH": 5,
    "sidecar.services.approvals.LISTED_MAX": 3,
    "sidecar.services.calls.pages.SCAN_MAX": 8,
    "sidecar.services.translate.job_views.RECENT_SCAN_MAX": 5,
    "sidecar.services.overview.changes.SCAN_MAX": 12,
    "sidecar.services.diagnoses.failure_places.SAMPLE_MAX": 5,
    "sidecar.services.diagnoses.health.PASSED_OVER_MAX": 5,
    "sidecar.services.diagnoses.health.RECENT_SCAN_MAX": 5,
    "sidecar.services.overview.history.SCAN_MAX": 8,
    "sidecar.services.overview.operations.RECENT_SCAN_MAX": 5,
    "sidecar.services.overview.operations.SHOWN_MAX": 3,
}
# (dimensions, scopes, calls): why their cost is proportional to the state. Each part is a regular expression.
PROPORTIONAL = {
    ("triggers", "same job", "(Set|Clear)Switch, (pause|resume|kill) job|DeleteJob"): "each queued row changes",
    ("triggers|jobs|budget-waits|approvals", ".* job", ".*(pause|resume) tenant"): "each queued row changes",
    ("budget-waits", ".* job", "(Set|Raise)Budget"): "a change releases each row that waits for that budget",
    ("jobs", ".* job", "ClearSwitch, dry run"): "it counts what waits in each job of the tenant",
    ("jobs", ".*", "GetOverview, .*"): "it summarizes all jobs, in a scan that is shared and yields to the event loop",
    ("holds", ".*", "GetOverview, .*"): "that scan also groups the open holds",
    ("jobs", ".*", "ListOccurrences, across jobs.*"): "it looks up one row of each job",
    ("jobs", ".*", "GetStatus, first in a minute"): "its warnings cover all jobs",
    ("jobs", ".*", "metrics sampler|notifier"): "they look at every job",
}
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
        lines = 0
        before = sys.gettrace()

        def count(frame: Any, event: str, argument: Any) -> Any:
            nonlocal lines
            lines += 1
            return count

        sys.settrace(lambda frame, event, argument: count if is_counted(frame.f_code) else None)
        try:
            yield
        finally:
            sys.settrace(before)
        self[name] += lines


def is_counted(code: CodeType) -> bool:
    # A heap of deadlines drops each stale entry once, in whichever later call finds it at the top.
    return code.co_filename.startswith(SOURCE) and code is not Deadlines.next_ms.__code__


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


@pytest.mark.slow
@pytest.mark.parametrize("dimension", DIMENSIONS)
def test_cost_grows_only_with_the_answer(dimension: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for bound, value in BOUNDS.items():
        monkeypatch.setattr(bound, value)
    # Both states must take the same path. tests/core/test_sweeps.py counts the rows of sweeps.
    monkeypatch.setattr("sidecar.core.jobs.sweeps.ROWS_PER_SLICE", 10**9)
    small, large = (
        asyncio.run(count_lines(Path(tempfile.mkdtemp(dir=tmp_path)), dimension, size)) for size in (SIZE, 10 * SIZE)
    )
    grown = [
        f"{call} ({scope}): {small[scope][call]} lines, then {lines}"
        for scope in SCOPES
        for call, lines in large[scope].items()
        if lines > small[scope][call] * (LINEAR if is_proportional(dimension, scope, call) else 1) + NOISE_LINES
    ]
    assert not grown, "\n".join(grown)


@pytest.mark.gate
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
        node.meter = note
        agent = Agent(node, GROWN, PAGE_SIZE)
        for scene in (*SCENES, wind_up):
            await scene(agent)
    assert node.api.operations.keys() - calls == NOT_MEASURED.keys(), "add the call to bench/cost/scenes.py"
    assert commands == set(AnyCommand.__args__), "add the command to bench/cost/scenes.py"


@pytest.mark.gate
def test_benchmark_fails_when_an_aim_is_missed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(timing, "RUN_ROUNDS", 1)
    monkeypatch.setattr(timing, "RATIO_MAX", 1e9)
    monkeypatch.setattr(timing, "BLOCK_MAX_S", 0)
    assert not asyncio.run(timing.compare(["triggers"], 10, 1))
    assert re.search(r"\ntriggers +\d+\.\d\d +\d+\.\d\d +\w+", capsys.readouterr().out)


@pytest.mark.slow
@pytest.mark.parametrize(("block_max_s", "is_met"), [(0, False), (1e9, True)])
def test_kill_benchmark_checks_its_aim(block_max_s: float, is_met: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.core.jobs.sweeps.ROWS_PER_SLICE", 3)
    monkeypatch.setattr(kill, "BLOCK_MAX_S", block_max_s)
    assert asyncio.run(kill.report(list(kill.JOB_OF_STATE), SIZE)) is is_met


@pytest.mark.parametrize("dimension", ["approvals", "budget-waits"])
async def test_reads_accept_waiting_rows_of_a_deleted_job(
    dimension: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sidecar.core.jobs.sweeps.ROWS_PER_SLICE", 0)  # The rows stay as they are.
    async with running_node(tmp_path) as node:
        monkeypatch.setattr(node, "_finish_sweeps", lambda: asyncio.sleep(0))
        prepare(node)
        DIMENSIONS[dimension](node, 3)
        row = node.machine.first_waiting(*BLOCKED)
        assert row is not None
        node.apply(DeleteJob(tenant=row.tenant, name=row.job, **WHO))
        agent = Agent(node, GROWN, PAGE_SIZE)
        await listings(agent)
        await monitoring(agent)
        await agent.call("GetOccurrence", job=row.job, due_wall_ms=row.due_ms, sequence=row.sequence)
        assert not (await agent.call("ListApprovals")).approvals
