"""The API's fields for journals and job scope."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from tenure.v1 import dedup_pb2, job_pb2

from sidecar.services.records import BeginCall
from tests.cli.agent import Agent
from tests.services.api import DEADLINE_S, open_session, refused
from tests.services.cluster import Stubs
from tests.services.test_paths import start_run, stubs
from tests.services.work import apply, definition, last, trigger

__all__ = ["stubs"]

SCOPED = dedup_pb2.Placement(decorated=True, job_scope=True)


def begin(stubs: Stubs, effect: dict[str, Any], **fields: Any) -> Any:
    request = dedup_pb2.BeginRecordRequest(**effect, placement=SCOPED, name="send", **fields)
    return stubs.dedup.BeginRecord(request, timeout=DEADLINE_S)


def save_page(stubs: Stubs, run: job_pb2.Run) -> Any:
    holder: dict[str, Any] = {"session_id": run.session_id, "run_id": run.run_id, "token": run.token}
    request = job_pb2.SaveStepRequest(tenant="default", **holder, key="page", result=b"errors", journal_page=1)
    return stubs.job.SaveStep(request, timeout=DEADLINE_S)


@pytest.fixture
async def rivals(stubs: Stubs, monkeypatch: pytest.MonkeyPatch) -> tuple[dict[str, Any], Any, Callable[[], Any]]:
    """A running effect, another occurrence's call that waits for it in the same session, and a way to repeat that."""
    await apply(stubs, definition("mail", overlap_policy=job_pb2.OVERLAP_POLICY_ALLOW, concurrent_max=2))
    one = Agent(stubs.job, await open_session(stubs, ttl_ms=600_000), "default", stubs.dedup)
    effects = []
    for _ in range(2):
        await trigger(stubs, "mail")
        run = await one.claim("mail")
        effects.append({"tenant": "default", "session_id": one.session, "key": f"{run.idempotency_key}-send"})
    is_waiting = asyncio.Event()
    wait = BeginCall._wait

    def report_wait(call: BeginCall) -> None:
        wait(call)
        is_waiting.set()

    def call() -> Any:
        return begin(stubs, effects[1], wait_ms=600_000, request_id="second")

    monkeypatch.setattr(BeginCall, "_wait", report_wait)
    await begin(stubs, effects[0])
    waiting = call()
    await asyncio.wait_for(is_waiting.wait(), DEADLINE_S)
    return {**effects[0], "attempt": 1}, waiting, call


async def test_waiter_and_its_retry_get_the_result(stubs: Stubs, rivals: Any) -> None:
    first, waiting, repeat = rivals
    await stubs.dedup.CompleteRecord(dedup_pb2.CompleteRecordRequest(**first, result=b"sent"), timeout=DEADLINE_S)
    for answer in (await waiting, await repeat()):
        assert answer.outcome == dedup_pb2.BEGIN_OUTCOME_COMPLETED
        assert (answer.record.key, answer.record.result) == (first["key"], b"sent")


async def test_waiter_takes_over_a_failed_try(stubs: Stubs, rivals: Any) -> None:
    first, waiting, repeat = rivals
    await stubs.dedup.FailRecord(dedup_pb2.FailRecordRequest(**first, retryable=True), timeout=DEADLINE_S)
    for answer in (await waiting, await repeat()):
        assert (answer.outcome, answer.record.attempt) == (dedup_pb2.BEGIN_OUTCOME_NEW, 2)
        assert answer.record.key != first["key"]


async def test_waiter_learns_which_occurrence_has_the_doubt(stubs: Stubs, rivals: Any) -> None:
    first, waiting, _ = rivals
    await stubs.dedup.FailRecord(dedup_pb2.FailRecordRequest(**first, in_doubt=True), timeout=DEADLINE_S)
    refusal = await refused(waiting)
    assert (refusal.reason, refusal.definite) == ("EFFECT_CLAIMED", True)
    assert "the occurrence due at 20" in refusal.message and first["key"] in refusal.message


async def test_page_is_readable_but_not_listed(stubs: Stubs) -> None:
    _, run, _ = await start_run(stubs)
    await save_page(stubs, run)
    which: dict[str, Any] = {"tenant": "default", "run_id": run.run_id}
    page = await stubs.job.GetStep(job_pb2.GetStepRequest(**which, key="page"), timeout=DEADLINE_S)
    assert page.result == b"errors"
    assert (await stubs.job.GetRun(job_pb2.GetRunRequest(**which), timeout=DEADLINE_S)).run.may_have_steps
    assert not (await last(stubs, "mail")).HasField("progress")
