"""One table of reports and outcomes, for the three test doubles and a real sidecar."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

import grpc.aio
import pytest
import tenure
from tenure import testing
from tenure.testing.cluster import present
from tenure.v1 import session_pb2, session_pb2_grpc

from tests.client.sidecar_helpers import working
from tests.client.testing.test_contract import JOB, outcome
from tests.support import sidecars
from tests.support.waiting import eventually

ONCE: dict[str, Any] = {"delivery": "at_most_once"}
BRIEF: dict[str, Any] = {"run_timeout": 3}
RAISED: dict[str, Callable[[], Exception]] = {
    "fail": lambda: ValueError("no"),
    "refuse": lambda: tenure.Permanent("no"),
    "defer": lambda: tenure.NotNow("busy", after=0.01),
    "defer_untouched": lambda: tenure.NotNow("busy", after=0.01, nothing_done=True),
    "disconnect": lambda: tenure.Unavailable("no response"),  # reported like a worker that was stopped
    "mimic_timeout": lambda: tenure.Retry("cancelled: timeout"),
}


@dataclass(frozen=True)
class Row:
    """``script`` has the actions of each attempt that must start. The other fields describe the occurrence's end."""

    script: str
    state: str
    reason: str = ""
    options: dict[str, Any] = field(default_factory=dict)
    held: bool = False

    def __str__(self) -> str:
        return " ".join([self.script, *map(str, self.options.values())])

    @property
    def attempts(self) -> int:
        return len(self.script.split())

    @property
    def fault(self) -> str:
        """The action that the handler cannot perform itself, if any."""
        return next((each for each in ("kill", "crash") if each in self.script), "")


TABLE = [
    Row("return", "succeeded"),
    Row("fail return", "succeeded"),
    Row("fail fail fail", "failed", "attempts used up"),
    Row("fail fail", "failed", "attempts used up", {"attempts_max": 2}),
    Row("refuse", "failed", "not retryable"),
    Row("fail", "failed", "no retries of failures", {"retry_on_failure": False}),
    Row("fail", "failed", "at most once", ONCE),
    Row("defer return", "succeeded", "", {"attempts_max": 1}),
    Row("defer", "unknown", "at most once: deferred", ONCE, held=True),
    Row("defer", "unknown", "at most once: deferred", {**ONCE, "on_holder_loss": "skip"}),
    Row("defer_untouched return", "succeeded", "", ONCE),
    Row("disconnect fail return", "succeeded", "", {"attempts_max": 2}),
    Row("disconnect", "unknown", "at most once: stopped", ONCE, held=True),
    Row("hang return", "succeeded", "", {**BRIEF, "retry_on_failure": False}),
    Row("hang", "failed", "timeout", {**BRIEF, "retry_on_timeout": False}),
    Row("hang+refuse return", "succeeded", "", BRIEF),
    Row("hang+return", "succeeded", "after_interrupt:timeout", BRIEF),
    Row("mimic_timeout return", "succeeded", "", {"retry_on_timeout": False}),
    Row("doubt+return", "unknown", "effect_in_doubt", held=True),
    Row("doubt+refuse", "unknown", "effect_in_doubt", held=True),
    Row("doubt+defer return", "unknown", "effect_in_doubt", held=True),
    Row("kill", "cancelled", "killed"),
    Row("kill+return", "succeeded", "after_interrupt:killed"),
    Row("doubt+kill", "unknown", "effect_in_doubt: cancelled", held=True),
    Row("doubt+kill+return", "unknown", "effect_in_doubt: cancelled", held=True),
    Row("crash return", "succeeded", "", {"attempts_max": 1}),
    Row("crash", "unknown", "holder_lost", {"on_holder_loss": "skip"}),
    Row("crash", "unknown", "holder_lost", {"on_holder_loss": "hold_for_person"}, held=True),
    Row("crash", "unknown", "holder_lost", ONCE, held=True),
    Row("doubt+crash", "unknown", "holder_lost", {"on_holder_loss": "skip"}, held=True),
]


def scripted(row: Row, inject: Callable[[tenure.Run], Awaitable[object]]) -> Any:
    """Return a handler that follows the row's script. ``inject`` kills or crashes its run."""

    async def time_out() -> None:
        raise TimeoutError

    async def handler(run: tenure.Run) -> None:
        actions = row.script.split()[run.attempt - 1].split("+")
        for position, action in enumerate(actions, 1):
            if action in RAISED:
                raise RAISED[action]()
            if action == "doubt":
                with suppress(TimeoutError):
                    await run.once("email", [], time_out)
            elif action != "return":
                with suppress(asyncio.CancelledError) if position < len(actions) else nullcontext():
                    if action != "hang":
                        await inject(run)
                    elif cluster := present():
                        cluster.advance(60)
                    await asyncio.Event().wait()

    return handler


@pytest.fixture(scope="module")
def real() -> Iterator[sidecars.Process]:
    with sidecars.running_sync() as sidecar:
        yield sidecar


@pytest.mark.parametrize("backend", ["fake", pytest.param("real", marks=pytest.mark.process)])
@pytest.mark.parametrize("row", TABLE, ids=str)
@pytest.mark.gate
async def test_cluster_outcomes_match_lifecycle_table(row: Row, backend: str, request: pytest.FixtureRequest) -> None:
    name = f"n{uuid.uuid4().hex[:12]}"
    waiting: list[tenure.Run] = []

    async def inject(run: tenure.Run) -> None:
        waiting.append(run)

    async def start_worker() -> None:
        worker = await stack.enter_async_context(tenure.connect(cluster.address))
        worker.job(name)(scripted(row, inject))
        await stack.enter_async_context(working(worker, finish_timeout=0))

    async with AsyncExitStack() as stack:
        cluster = stack.enter_context(testing.cluster()) if backend == "fake" else request.getfixturevalue("real")
        client = await stack.enter_async_context(tenure.connect(cluster.address))
        await client.apply_job(name, **JOB, retry_initial=0, **row.options)
        await start_worker()
        await client.trigger_job(name)
        await eventually(lambda: waiting or not row.fault)
        if row.fault == "kill":
            await client.set_switch("kill", "incident", job=name)
        elif row.fault == "crash":
            await close_session(cluster.address, waiting[0].session_id)
            await start_worker()
        ended = await outcome(client, name)
    assert (ended.state, ended.reason, ended.held, ended.attempt) == (row.state, row.reason, row.held, row.attempts)


async def close_session(address: str, session_id: str) -> None:
    """End a session without its client's help, as if the process had died."""
    async with grpc.aio.insecure_channel(address) as channel:
        request = session_pb2.CloseSessionRequest(tenant="default", session_id=session_id)
        await session_pb2_grpc.SessionServiceStub(channel).CloseSession(request, timeout=30)


@pytest.mark.parametrize("row", TABLE, ids=str)
async def test_run_helper_outcomes_match_lifecycle_table(row: Row) -> None:
    handler = scripted(row, lambda run: run.checkpoint("here"))
    tenure.Agent("shop").job("test", **JOB, **row.options)(handler)
    faults: Any = {f"{row.fault}_after": 1} if row.fault else {}
    # `run` counts every attempt against its limit, and calls an error that has used them all "retrying".
    used_up = row.reason == "attempts used up"
    ended = await testing.run(handler, attempts=row.attempts if used_up else 9, **faults)
    names = {"cancelled": "stopped", "unknown": "held" if row.held else "crashed"}
    assert (ended.state, ended.attempts) == ("retrying" if used_up else names.get(row.state, row.state), row.attempts)


@dataclass
class Scenario:
    attempts: int = 0
    struck: bool = False  # the fault has struck where the script has it


class NotStruck(Exception):
    """Leaves the script in a scenario that has its fault elsewhere."""


# `explore` takes no job option except the number of attempts, and always gives an attempt an hour of simulated time.
EXPLORED = [row for row in TABLE if row.options.keys() <= {"attempts_max", "run_timeout"}]


@pytest.mark.parametrize("row", EXPLORED, ids=str)
@pytest.mark.gate
def test_explore_attempt_counts_match_lifecycle_table(row: Row) -> None:
    outbox: list[str] = []
    scenarios: list[Scenario] = []

    async def inject(run: tenure.Run) -> None:
        scenarios[-1].struck = True
        await run.checkpoint("here")
        scenarios[-1].struck = False
        raise NotStruck

    async def handler(run: tenure.Run) -> None:
        scenarios[-1].attempts = run.attempt
        if run.attempt <= row.attempts:
            with suppress(NotStruck):
                await scripted(row, inject)(run)
        outbox.append("ann")

    fails = pytest.raises(AssertionError, match="fails without any interruption")
    with fails if row.state == "failed" else nullcontext():
        testing.explore(
            handler,
            effects={"email": outbox},
            setup=lambda: scenarios.append(Scenario()),
            faults=[row.fault or "crash"],
            attempts=row.options.get("attempts_max", 3),
        )
    matching = [each for each in scenarios if each.struck] if row.fault else scenarios[:1]
    # The simulated operator resolves a doubt right after the attempt that caused it, and so continues the occurrence.
    continued = row.reason == "effect_in_doubt" and "doubt" in row.script.split()[-1]
    assert {each.attempts for each in matching} == {row.attempts + continued}


async def test_killed_run_is_not_retried_after_a_crash() -> None:
    async def handler(run: tenure.Run) -> None:
        await run.checkpoint("begun")

    ended = await testing.run(handler, kill_after=1, crash_after=1, attempts=3)
    assert (ended.state, ended.attempts) == ("crashed", 1)
