"""A stream's run updates under a backlog or after skipped events, and repeated proposals."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from tenure.v1 import job_pb2, session_pb2

from sidecar.core import commands
from sidecar.core.commands import RequestKey
from sidecar.core.jobs.occurrence_rows import Origin
from sidecar.core.jobs.reasons import NO_ACKNOWLEDGEMENT
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.kernel.allowances import AllowanceChange
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import Done, Reason, Rejected
from sidecar.services.jobs import RetryWhileBehind
from sidecar.services.sessions import run_feed
from sidecar.services.sessions.run_feed import RunFeed
from tests.support.waiting import eventually

SESSION = "s"


def run_row(token: int, **fields: Any) -> Run:
    base: dict[str, Any] = {"session": SESSION, "attempt": 1, "kill_epoch": 0, "job_revision": 1, "started_ms": 0}
    return Run(
        **{
            "run": f"r{token}",
            "tenant": "default",
            "job": "job",
            "due_ms": 1,
            "sequence": 0,
            "origin": Origin.SCHEDULE,
            "token": token,
            "deadline_ms": 100,
            "timeout_ms": 100,
            **base,
            **fields,
        }
    )


class State:
    """Stands for the machine and the views."""

    def __init__(self) -> None:
        self.table: dict[str, Run] = {}
        self.payload = b""

    def run(self, named: Any) -> Any:
        if isinstance(named, str):
            return self.table.get(named)
        return job_pb2.Run(run_id=named.run, job=named.job, token=named.token, payload=self.payload)

    def session_runs(self, session: str) -> list[Run]:
        return [row for row in self.table.values() if row.session == session]

    def now_ms(self) -> int:
        return 40


class Feeding:
    def __init__(self, *tokens: int) -> None:
        self.state = State()
        self.pushes = list[session_pb2.Push]()
        self.room = True
        self.add(*tokens)
        state: Any = self.state
        self.delivering: list[tuple[str, Callable[[], None]]] = []
        self.feed = RunFeed(
            state,
            state,
            SESSION,
            self.pushes.append,
            lambda: self.room,
            lambda command, then: self.delivering.append((command.run, then)),
        )

    def add(self, *tokens: int, **fields: Any) -> None:
        self.state.table.update({f"r{token}": run_row(token, **fields) for token in tokens})

    def event(self, kind: Kind, token: int, **fields: Any) -> None:
        named = {"tenant": "default", "subject": "job", "session": SESSION, "run": f"r{token}", "due_ms": 1}
        self.feed.on_event(Event(revision=1, kind=kind, cluster_ms=1, wall_ms=1, **{**named, **fields}))

    def told(self) -> list[tuple[str, str]]:
        """Return the pushes since the last call."""
        found: list[tuple[str, str]] = []
        for push in self.pushes:
            kind = push.WhichOneof("kind")
            assert kind is not None
            body = getattr(push, kind)
            found.append((kind, body.run.run_id if kind == "run_assigned" else body.run_id))
        self.pushes.clear()
        return found


def test_allowance_change_is_pushed_once_and_resent_after_event_gap() -> None:
    one = Feeding(1)
    one.feed.list_attached_runs()
    one.add(1, change=AllowanceChange(version=2))
    one.room = False
    for _ in range(2):
        one.event(Kind.RUN_SHARE_CHANGED, 1)
    one.room = True
    one.feed.send()
    assert one.pushes[0].share_changed.share.version == 2
    assert one.told() == [("share_changed", "r1")]
    one.feed.on_gap()
    assert one.told() == [("share_changed", "r1")]


def test_run_pushes_wait_for_capacity_and_keep_order() -> None:
    one = Feeding(1, 2, 3)
    one.room = False
    one.event(Kind.RUN_ASSIGNED, 1)
    one.event(Kind.RUN_ASSIGNED, 2)
    one.event(Kind.RUN_ASSIGNED, 3)
    one.add(1, interrupt_cause="timeout", interrupt_reason="why", deadline_ms=70)
    one.event(Kind.RUN_INTERRUPTED, 1, cause="timeout")
    del one.state.table["r2"]
    one.event(Kind.RUN_ENDED, 2, cause="failed")
    assert not one.told()
    one.room = True
    one.feed.send()
    stopped = one.pushes[-1].run_interrupted
    assert (stopped.cause, stopped.reason, stopped.grace_ms) == ("timeout", "why", 30)
    assert one.told() == [("run_assigned", "r1"), ("run_assigned", "r3"), ("run_interrupted", "r1")]


def test_run_end_is_pushed_only_if_holder_did_not_cause_it() -> None:
    one = Feeding(1, 2)
    one.feed.list_attached_runs()
    for cause, reason in (("succeeded", ""), ("failed", "x"), ("interrupted", "killed"), ("timeout", "timeout")):
        one.event(Kind.RUN_ENDED, 1, cause=cause, reason=reason)
    assert not one.told()
    one.event(Kind.RUN_ENDED, 2, cause="timeout", reason=f"timeout: {NO_ACKNOWLEDGEMENT}")
    assert one.told() == [("run_lost", "r2")]


def test_a_claimed_run_is_not_pushed() -> None:
    one = Feeding()
    one.add(1, claimed=True)
    one.event(Kind.RUN_ASSIGNED, 1)
    one.event(Kind.RUN_ASSIGNED, 2)  # of which nothing is left
    one.add(3, session="other")
    one.event(Kind.RUN_ASSIGNED, 3)
    assert not one.told()
    assert [run.run_id for run in one.feed.list_attached_runs()] == []


def test_at_most_once_run_is_marked_delivered_before_it_is_pushed() -> None:
    one = Feeding()
    one.add(1, undelivered=True)
    one.event(Kind.RUN_ASSIGNED, 1)
    one.add(1, undelivered=True, interrupt_cause="killed")
    one.event(Kind.RUN_INTERRUPTED, 1, cause="killed")
    assert [(run.run_id, run.job) for run in one.feed.list_attached_runs()] == [("r1", "")]
    assert not one.told()
    ((run, delivered), _) = one.delivering
    one.add(1, interrupt_cause="killed")
    delivered()
    assert run == "r1"
    assert one.told() == [("run_assigned", "r1"), ("run_interrupted", "r1")]


def test_interrupt_of_claimed_run_is_pushed_after_attach() -> None:
    """It may have come while there was no stream."""
    one = Feeding()
    one.add(1, claimed=True)
    one.add(2, claimed=True, interrupt_cause="killed")
    assert [run.run_id for run in one.feed.list_attached_runs()] == []
    one.feed.send()
    assert one.told() == [("run_interrupted", "r2")]


def test_runs_are_reconciled_after_event_gap() -> None:
    one = Feeding(1, 2)
    assert [run.run_id for run in one.feed.list_attached_runs()] == ["r1", "r2"]
    del one.state.table["r1"]
    one.add(2, interrupt_cause="killed")
    one.add(3)
    one.add(4, claimed=True)
    one.feed.on_gap()
    assert one.told() == [("run_lost", "r1"), ("run_interrupted", "r2"), ("run_assigned", "r3")]
    one.feed.on_gap()
    assert one.told() == [("run_interrupted", "r2")]


def test_runs_beyond_attach_size_limit_are_listed_by_id_then_pushed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_feed, "ATTACHED_BYTES_MAX", 100)
    one = Feeding(1, 2, 3)
    one.state.payload = b"x" * 90
    shown = one.feed.list_attached_runs()
    assert [(run.run_id, run.token, bool(run.job)) for run in shown] == [
        ("r1", 1, True),
        ("r2", 2, False),
        ("r3", 3, False),
    ]
    one.feed.send()
    assert one.told() == [("run_assigned", "r2"), ("run_assigned", "r3")]


def test_feed_overflow_is_flagged() -> None:
    one = Feeding(1)
    one.room = False
    for _ in range(run_feed.WAITING_MAX):
        one.event(Kind.RUN_ASSIGNED, 1)
    assert not one.feed.overfull
    one.event(Kind.RUN_ASSIGNED, 1)
    assert one.feed.overfull


# ---- proposals that are repeated ------------------------------------------------------------------------------------


class Behind:
    """A proposer whose job is behind a number of times."""

    def __init__(self, times: int) -> None:
        self.times = times
        self.asked = list[tuple[RequestKey | None, int]]()

    def submit(self, command: Any, done: Any, *, timeout_ms: int, key: RequestKey | None, by: None) -> int:
        self.asked.append((key, timeout_ms))
        behind = Rejected(reason=Reason.JOB_BEHIND, message="not settled yet", retry_delay_ms=1)
        result = behind if len(self.asked) <= self.times else Done(revision=7)
        asyncio.get_running_loop().call_soon(done, result)
        return 1


def patient(proposer: Behind, timeout_ms: int) -> tuple[RetryWhileBehind, list[Any]]:
    command = commands.DeleteJob(tenant="default", name="a", actor="me", reason="why")
    outcomes: list[Any] = []
    fake: Any = proposer
    return RetryWhileBehind(fake, command, RequestKey("default", "", "key"), timeout_ms, outcomes.append), outcomes


async def test_job_change_is_retried_while_scheduler_is_behind() -> None:
    proposer = Behind(3)
    _, outcomes = patient(proposer, 60_000)
    await eventually(lambda: outcomes)
    assert outcomes == [Done(revision=7)]
    assert len(proposer.asked) == 4
    assert {key.name for key, _ in proposer.asked if key is not None} == {"key"}, "it is one request"
    left = [timeout_ms for _, timeout_ms in proposer.asked]
    assert left == sorted(left, reverse=True)


async def test_retries_stop_at_deadline_or_cancellation() -> None:
    _, outcomes = patient(Behind(10**9), 20)
    await eventually(lambda: outcomes)
    assert outcomes[0].reason is Reason.JOB_BEHIND
    call, outcomes = patient(Behind(10**9), 60_000)
    call.give_up()
    await eventually(lambda: outcomes)
    assert outcomes[0].reason is Reason.JOB_BEHIND
