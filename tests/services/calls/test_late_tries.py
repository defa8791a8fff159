"""Two tries of one request, in every order in which the log can take their proposals and undos."""

from __future__ import annotations

import asyncio
from itertools import combinations
from typing import Any

import pytest
from msgspec.structs import replace
from tenure.v1 import dedup_pb2, job_pb2

from sidecar.core import commands
from sidecar.core.coordination.record_rows import RecordState
from sidecar.services.calls.errors import ApiError
from sidecar.services.runs import ClaimCall
from tests.core.job_specs import SPEC
from tests.services.calls.paused_log import DOUBT, KEYS, Calls, Log, answer_of, named, operation

# Node 0 has the abandoned try, and node 1 the retry. Each gets two turns, and then both finish.
ORDERS = pytest.mark.parametrize(
    "order", ["".join("0" if turn in turns else "1" for turn in range(4)) for turns in combinations(range(4), 2)]
)
CACHES = pytest.mark.parametrize("cached", [True, False], ids=["cached", "forgotten"])


class Nodes:
    """Two nodes of one cluster. A node's proposals reach the log only on its turns."""

    def __init__(self) -> None:
        self.log = Log()
        self.machine = self.log.machine
        self.session = self.log.session()
        self.late = self._add_node(0)
        self.retry = self._add_node(100)

    def _add_node(self, first_waiter: int) -> Calls:
        node: Any = Log()
        node.machine, node.apply, node.subscribe = self.machine, self.log.apply, self.log.subscribe
        node.held_back = []
        calls = Calls(node)
        calls._number = first_waiter
        return calls

    async def run(self, order: str, *, cached: bool = True) -> None:
        for turn in order:
            if proposals := (self.late, self.retry)[int(turn)].log.held_back:
                proposals.pop(0)()
            await asyncio.sleep(0)  # Dispatch the events.
            if not cached:
                self.machine._requests.forget(named("ask"))

    async def finish(self, order: str = "", *, cached: bool = True) -> None:
        await self.run(order + "01" * 8, cached=cached)
        assert not self.late.log.held_back and not self.retry.log.held_back

    def outlast_cache(self) -> None:
        """Let the retention of cached results pass, and keep the sessions alive."""
        limits = replace(self.machine.limits, request_retention_ms=1_000, request_retention_min_ms=1_000)
        self.log.apply(commands.SetLimits(limits=limits))
        self.log._now_ms += 1_000
        self.log.apply(commands.Tick())

    def tokens(self) -> list[int]:
        return [token for _, token in self.machine.session_leases(self.session)]

    def waiters(self) -> list[str]:
        lease = self.machine.lease("default", "job")
        return [each.waiter for each in lease.waiters] if lease else []

    def occupy(self) -> commands.ReleaseLease:
        """Give the lease to a rival, and return the command that releases it."""
        rival: dict[str, Any] = {"tenant": "default", "name": "job", "session": self.log.session("b")}
        return commands.ReleaseLease(**rival, token=self.log.apply(commands.AcquireLease(**rival)).token)

    def abandon_acquire(self, key: commands.RequestKey, wait_ms: int = 0) -> None:
        """Start a try that its node will undo: a unary caller has gone, and a stream's operation times out."""
        self.late.log.outcomes = [DOUBT] if key.origin else []
        call, _ = self.late.acquire(self.session, key, wait_ms=wait_ms)
        if not key.origin:
            call.give_up()

    def trigger(self) -> None:
        job = commands.JobDefinition(tenant="default", name="j", spec=SPEC)
        self.log.apply(commands.ApplyJobs(jobs=(job,), actor="a"))
        self.log.apply(commands.TriggerJob(tenant="default", name="j", actor="a", reason="test"))

    def claim(self, node: Calls, wait_ms: int = 0) -> tuple[ClaimCall, list[Any]]:
        def respond(result: Any) -> job_pb2.ClaimRunResponse:
            return job_pb2.ClaimRunResponse(run={"run_id": result.run} if self.machine.run(result.run) else None)

        command = commands.ClaimRun(tenant="default", session=self.session, jobs=("j",))
        answers: list[Any] = []
        call = ClaimCall(
            node.log, node.notices, command, named("ask"), wait_ms, 60_000, respond, answers.append, repeatable=True
        )
        return call, answers


@KEYS
@ORDERS
@CACHES
async def test_retry_keeps_its_lease(key: Any, order: str, cached: bool) -> None:
    nodes = Nodes()
    nodes.abandon_acquire(key(nodes.session))
    _, answers = nodes.retry.acquire(nodes.session, key(nodes.session))
    await nodes.finish(order, cached=cached)
    assert nodes.tokens() == [answers[0].token]


@KEYS
@ORDERS
@CACHES
async def test_queued_retry_gets_and_keeps_its_lease(key: Any, order: str, cached: bool) -> None:
    for released_at in range(1, 5):
        nodes = Nodes()
        release = nodes.occupy()
        nodes.abandon_acquire(key(nodes.session), wait_ms=50_000)
        _, answers = nodes.retry.acquire(nodes.session, key(nodes.session), wait_ms=50_000)
        await nodes.run(order[:released_at], cached=cached)
        nodes.log.apply(release)
        await nodes.finish(order[released_at:], cached=cached)
        assert nodes.tokens() == [answers[0].token]


async def test_retry_learns_of_grant_to_a_dead_stream() -> None:
    nodes = Nodes()
    release = nodes.occupy()
    key = operation(nodes.session)
    nodes.late.acquire(nodes.session, key, wait_ms=50_000)[0].drop()
    _, answers = nodes.retry.acquire(nodes.session, key, wait_ms=50_000)
    await nodes.finish("10")
    nodes.log.apply(release)
    await nodes.finish()
    assert nodes.tokens() == [answers[0].token]


@KEYS
@pytest.mark.parametrize("restores", [False, True], ids=["running", "restored"])
async def test_retry_takes_over_the_long_wait_of_a_dead_node(key: Any, restores: bool) -> None:
    nodes = Nodes()
    release = nodes.occupy()
    dead, _ = nodes.late.acquire(nodes.session, key(nodes.session), wait_ms=50_000)
    await nodes.finish()
    dead.drop()
    behind: dict[str, Any] = {"tenant": "default", "name": "job", "wait_ms": 50_000, "waiter": "behind"}
    nodes.log.apply(commands.AcquireLease(**behind, session=nodes.log.session("c")))
    nodes.outlast_cache()
    if restores:
        nodes.machine.restore(b"".join(nodes.machine.capture().encode()))
    _, answers = nodes.retry.acquire(nodes.session, key(nodes.session), wait_ms=50_000)
    await nodes.finish()
    nodes.log.apply(release)
    await nodes.finish()
    assert nodes.tokens() == [each.token for each in answers] == [2]
    assert nodes.waiters() == ["behind"]


@ORDERS
async def test_late_undo_of_a_long_wait_spares_the_retry(order: str) -> None:
    for released_at in range(5):
        nodes = Nodes()
        release = nodes.occupy()
        call, _ = nodes.late.acquire(nodes.session, named("ask"), wait_ms=50_000)
        await nodes.finish()
        nodes.outlast_cache()
        call.give_up()
        _, answers = nodes.retry.acquire(nodes.session, named("ask"), wait_ms=50_000)
        await nodes.run(order[:released_at])
        nodes.log.apply(release)
        await nodes.finish(order[released_at:])
        assert nodes.tokens() == [answers[0].token] and not nodes.waiters()


async def test_retry_learns_of_the_run_that_ended_a_long_claim() -> None:
    nodes = Nodes()
    nodes.claim(nodes.late, wait_ms=50_000)  # Its response is lost with its node.
    await nodes.finish()
    nodes.outlast_cache()
    nodes.trigger()
    await nodes.finish()
    (run,) = nodes.machine.session_runs(nodes.session)
    _, answers = nodes.claim(nodes.retry)
    await nodes.finish()
    assert answers[0].run.run_id == run.run


async def test_retry_learns_of_the_attempt_that_ended_a_long_wait() -> None:
    nodes = Nodes()
    rival: dict[str, Any] = {"tenant": "default", "key": "mail", "session": nodes.log.session("b")}
    nodes.log.apply(commands.BeginRecord(**rival))
    _, lost = nodes.late.begin(nodes.session, named("ask"), wait_ms=50_000)
    await nodes.finish()
    nodes.outlast_cache()
    nodes.log.apply(commands.FailRecord(**rival, attempt=1, error="no", retryable=True))
    await nodes.finish()
    _, answers = nodes.retry.begin(nodes.session, named("ask"), wait_ms=50_000)
    await nodes.finish()
    assert answers == lost and lost[0].record.attempt == 2


@KEYS
@ORDERS
@pytest.mark.parametrize("failed_at", range(5))
async def test_waiting_begin_gets_the_answer_of_its_retry(key: Any, order: str, failed_at: int) -> None:
    nodes = Nodes()
    rival: dict[str, Any] = {"tenant": "default", "key": "mail", "session": nodes.log.session("b")}
    nodes.log.apply(commands.BeginRecord(**rival))
    _, late = nodes.late.begin(nodes.session, key(nodes.session), wait_ms=50_000)
    _, answers = nodes.retry.begin(nodes.session, key(nodes.session))
    await nodes.run(order[:failed_at])
    nodes.log.apply(commands.FailRecord(**rival, attempt=1, error="no", retryable=True))
    await nodes.finish(order[failed_at:])
    row = nodes.machine.record("default", "mail")
    assert late[0].outcome == answers[0].outcome
    assert row is not None and (row.attempt == 2) == (answers[0].outcome == dedup_pb2.BEGIN_OUTCOME_NEW)


@ORDERS
@pytest.mark.parametrize("triggered_at", range(5))
async def test_waiting_claim_gets_the_answer_of_its_retry(order: str, triggered_at: int) -> None:
    nodes = Nodes()
    _, late = nodes.claim(nodes.late, wait_ms=50_000)
    _, answers = nodes.claim(nodes.retry)
    await nodes.run(order[:triggered_at])
    nodes.trigger()
    await nodes.finish(order[triggered_at:])
    assert late[0].run == answers[0].run
    assert bool(nodes.machine.session_runs(nodes.session)) == answers[0].HasField("run")


async def test_cancelled_begin_leaves_nothing_to_its_old_stream() -> None:
    nodes = Nodes()
    rival: dict[str, Any] = {"tenant": "default", "key": "mail", "session": nodes.log.session("b")}
    nodes.log.apply(commands.BeginRecord(**rival))
    nodes.late.begin(nodes.session, operation(nodes.session), wait_ms=50_000)
    call, answers = nodes.retry.begin(nodes.session, operation(nodes.session), wait_ms=50_000)
    await nodes.finish()
    call.give_up()
    await nodes.finish()
    assert await answer_of(answers) == "WAIT_CANCELLED"
    nodes.log.apply(commands.FailRecord(**rival, attempt=1, error="no", retryable=True))
    await nodes.finish()
    row = nodes.machine.record("default", "mail")
    assert row is not None and row.state is RecordState.RETRYABLE


async def test_last_round_covers_a_wait_longer_than_the_retention() -> None:
    nodes = Nodes()
    call, answers = nodes.claim(nodes.retry, wait_ms=50_000)
    await nodes.finish()
    nodes.outlast_cache()
    call._end_wait()
    await nodes.finish()
    nodes.trigger()
    _, late = nodes.claim(nodes.late, wait_ms=50_000)
    await nodes.finish()
    assert late == answers and not nodes.machine.session_runs(nodes.session)


@ORDERS
async def test_agent_cancels_all_tries_of_an_operation(order: str) -> None:
    nodes = Nodes()
    key = operation(nodes.session, 2)
    nodes.late.acquire(nodes.session, key)[0].drop()
    call, answers = nodes.retry.acquire(nodes.session, replace(key, acknowledged=1))
    call.give_up()
    await nodes.finish(order)
    assert await answer_of(answers) == "WAIT_CANCELLED"
    assert not nodes.tokens()


@KEYS
@ORDERS
async def test_cancellation_spares_the_grant_of_another_request(key: Any, order: str) -> None:
    nodes = Nodes()
    call, cancelled = nodes.late.acquire(nodes.session, key(nodes.session))
    call.give_up()
    _, answers = nodes.retry.acquire(nodes.session, operation(nodes.session, 2))
    await nodes.finish(order)
    assert nodes.tokens() == [answers[0].token]
    assert isinstance(cancelled[0], ApiError) or cancelled[0].already_held


async def test_missed_events_leave_a_grant_undoable() -> None:
    nodes = Nodes()
    release = nodes.occupy()
    call, _ = nodes.late.acquire(nodes.session, named("ask"), wait_ms=50_000)
    await nodes.finish()
    nodes.late.notices._on_gap()
    nodes.log.apply(release)
    call.give_up()
    await nodes.finish()
    assert len(nodes.log.granted()) == 2 and not nodes.tokens()


@ORDERS
@pytest.mark.parametrize("has_id", [True, False])
async def test_retry_keeps_its_attempt(order: str, has_id: bool) -> None:
    nodes = Nodes()
    nodes.late.begin(nodes.session, named("ask"), repeatable=has_id)[0].give_up()
    _, answers = nodes.retry.begin(nodes.session, named("ask" if has_id else "generated"), repeatable=has_id)
    await nodes.finish(order)
    assert answers[0].yours or answers[0].outcome == dedup_pb2.BEGIN_OUTCOME_NEW
    row = nodes.machine.record("default", "mail")
    assert row is not None and (row.state, row.attempt) == (RecordState.IN_PROGRESS, answers[0].record.attempt)


@ORDERS
@CACHES
async def test_session_has_exactly_the_run_of_its_retry(order: str, cached: bool) -> None:
    nodes = Nodes()
    nodes.trigger()
    nodes.claim(nodes.late)[0].give_up()
    _, answers = nodes.claim(nodes.retry)
    await nodes.finish(order, cached=cached)
    received = [each.run.run_id for each in answers if each.HasField("run")]
    assert received or order.startswith("0")
    assert [row.run for row in nodes.machine.session_runs(nodes.session)] == received


async def test_tries_without_a_retry_are_undone() -> None:
    nodes = Nodes()
    nodes.trigger()
    nodes.claim(nodes.late)[0].give_up()
    nodes.late.begin(nodes.session, named("generated"), repeatable=False)[0].give_up()
    nodes.abandon_acquire(named("other"))
    await nodes.run("000")
    assert nodes.tokens() and nodes.machine.session_runs(nodes.session)
    await nodes.finish()
    assert not nodes.tokens() and not nodes.machine.session_runs(nodes.session)
    row = nodes.machine.record("default", "mail")
    assert row is not None and row.state is RecordState.RETRYABLE
