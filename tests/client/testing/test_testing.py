"""`tenure.testing`: handlers without a cluster, and with one."""

from __future__ import annotations

import asyncio
import functools
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import tenure
from tenure import testing
from tenure.testing.plugin import tenure_cluster, tenure_sidecar
from tenure.v1 import session_pb2

from tests.support.waiting import eventually

__all__ = ["tenure_cluster", "tenure_sidecar"]  # fixtures


async def pages(run: tenure.Run) -> str:
    for page in range(int(run.last_checkpoint or b"0"), run.json()["pages"]):
        await run.checkpoint(str(page + 1))
    return f"attempt {run.attempt}"


def pages_in_a_thread(run: tenure.SyncRun) -> str:
    for page in range(int(run.last_checkpoint or b"0"), run.json()["pages"]):
        run.raise_if_cancelled()
        run.checkpoint(str(page + 1))
    return f"attempt {run.attempt}"


def test_a_handler_needs_no_cluster() -> None:
    for ended in (
        asyncio.run(testing.run(pages, payload={"pages": 3}, last_checkpoint="1")),
        testing.run(pages_in_a_thread, payload={"pages": 3}, last_checkpoint="1"),
    ):
        assert (ended.state, ended.result, ended.checkpoints) == ("succeeded", b"attempt 1", (b"2", b"3"))


@pytest.mark.parametrize("attempts", [1, 2])
def test_simulated_crash_resumes_from_checkpoint(attempts: int) -> None:
    for ended in (
        asyncio.run(testing.run(pages, payload={"pages": 3}, crash_after=2, attempts=attempts)),
        testing.run(pages_in_a_thread, payload={"pages": 3}, crash_after=2, attempts=attempts),
    ):
        if attempts == 1:
            assert (ended.state, ended.checkpoints) == ("crashed", (b"1", b"2"))
        else:
            assert (ended.state, ended.result, ended.checkpoints) == ("succeeded", b"attempt 2", (b"1", b"2", b"3"))


async def test_a_kill_lets_a_handler_clean_up() -> None:
    cleaned: list[float] = []

    async def handler(run: tenure.Run) -> None:
        try:
            await run.checkpoint("begun")
            await asyncio.Event().wait()
        finally:
            cleaned.append(run.remaining())

    assert (await testing.run(handler, kill_after=1, attempts=3)).state == "stopped"
    assert len(cleaned) == 1 and cleaned[0] > 0


def test_handler_exception_determines_outcome() -> None:
    def handler(run: tenure.SyncRun) -> None:
        if run.attempt == 1:
            raise tenure.Retry("busy", after=30)
        if run.attempt == 2:
            raise tenure.Permanent("no such page")
        if run.attempt == 9:
            raise tenure.NotNow("no room", after="1m")
        raise AssertionError("by a fake of the test")

    busy = testing.run(handler)
    assert (busy.state, busy.error, busy.retry_after) == ("retrying", "busy", 30)
    later = testing.run(handler, attempt=9)
    assert (later.state, later.error, later.retry_after) == ("not_now", "no room", 60)
    over = testing.run(handler, attempts=5)
    assert (over.state, over.error, over.attempts) == ("failed", "no such page", 2)
    assert isinstance(over.exception, tenure.Permanent)
    with pytest.raises(AssertionError, match="by a fake"):
        testing.run(handler, attempt=3)
    with pytest.raises(TypeError, match="payload"):
        testing.run(handler, playload=b"")  # type: ignore[call-overload]


def test_handler_receives_given_run_attributes() -> None:
    due = datetime(2026, 3, 29, 1, 30, tzinfo=UTC)

    def handler(run: tenure.SyncRun) -> None:
        assert (run.due, run.attempt, run.json(), run.job) == (due, 4, [1], "digest")
        assert 55 < run.remaining() <= 60

    for minute in (60, "1m", timedelta(minutes=1)):
        assert testing.run(handler, due=due, attempt=4, payload=[1], job="digest", timeout=minute).state == "succeeded"


async def test_a_coroutine_function_may_have_other_decorators(tenure_cluster: testing.Cluster) -> None:
    """Decorators for tracing or logging, for example, are plain functions."""
    agent = tenure.Agent("shop")
    paid: list[int] = []

    def traced(function: Any) -> Any:
        @functools.wraps(function)
        def wrapper(*arguments: object) -> Any:
            return function(*arguments)

        return wrapper

    @agent.idempotent(key=str)
    @traced
    async def pay(order: int) -> str:
        paid.append(order)
        return "paid"

    @traced
    async def handler(run: tenure.Run) -> str:
        assert run.attempt == 1, "by the test"
        return f"{await pay(7)}, {await pay(7)}"

    assert (await testing.run(handler)).result == b"paid, paid"
    assert paid == [7]
    with pytest.raises(AssertionError, match="by the test"):
        await testing.run(handler, attempt=2)


async def test_advancing_time_expires_the_run(tenure_cluster: testing.Cluster) -> None:
    agent = tenure.Agent("shop")

    async def handler(run: tenure.Run) -> None:
        async with agent.lease("report") as lease:
            tenure_cluster.advance(50)
            assert run.valid and lease.valid and run.remaining() <= 10
            tenure_cluster.advance(timedelta(minutes=1))
            await asyncio.Event().wait()

    ended = await testing.run(handler, timeout=60)
    assert (ended.state, ended.error) == ("retrying", "cancelled: timeout")


async def test_fake_cluster_implements_every_operation(tenure_cluster: testing.Cluster) -> None:
    for field in session_pb2.Operation.DESCRIPTOR.oneofs_by_name["body"].fields:
        assert hasattr(tenure_cluster.sidecar, f"_{field.name}")
    async with tenure.connect() as client, client.lease("report", metadata="page 1") as lease:
        await lease.set_metadata("page 2")
        (holder,) = (await client.get_lease("report")).holders
        assert (holder.token, holder.metadata) == (lease.token, "page 2")
        with pytest.raises(tenure.NotFound):
            await client.get_record("order")
        await client.begin("order", on_owner_loss="retry")
        assert (await client.get_record("order")).state is tenure.RecordState.IN_PROGRESS
        await client.apply_job("next", owner="team", runbook_url="https://wiki.test/next")
        assert (await client.trigger_job("next", payload=7)).state == "pending"


async def test_fake_cluster_can_take_a_lease_away(tenure_cluster: testing.Cluster) -> None:
    agent = tenure.Agent("shop")

    async def handler(run: tenure.Run) -> None:
        async with agent.lease("report") as lease:
            assert tenure_cluster.take_lease("report") > lease.token
            await asyncio.Event().wait()

    ended = await testing.run(handler)
    assert ended.state == "retrying" and isinstance(ended.exception, tenure.LeaseLost)
    with pytest.raises(tenure.LeaseHeld):
        async with agent.lease("report"):
            pass
    tenure_cluster.free_lease("report")
    async with agent.lease("report") as lease:
        assert tenure_cluster.leases == {"report": lease.token}


@pytest.mark.process
def test_helper_starts_a_real_sidecar(tenure_sidecar: testing.Sidecar) -> None:
    agent = tenure.Agent("shop")
    with agent.lease("report") as lease:
        assert agent.connect_sync().check("report", lease.token)


async def test_results_need_no_pydantic(tenure_cluster: testing.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is often installed, and so hides what would need it."""
    monkeypatch.setitem(sys.modules, "pydantic", None)

    async def says_nothing(value):  # type: ignore[no-untyped-def]
        return {"value": value}

    async def says_little(value: Any) -> dict[str, Any]:
        return {"value": value}

    async with tenure.connect() as client:
        for function in (says_nothing, says_little):
            once = client.idempotent(key=lambda value, of=function: f"{of.__name__}/{value}")(function)
            assert await once(1) == await once(1) == {"value": 1}
            assert (await once(datetime.min))["value"] is datetime.min
            assert await once(datetime.min) == {"value": datetime.min}


async def test_shared_limit_never_blocks_in_fake_cluster(tenure_cluster: testing.Cluster) -> None:
    async with tenure.connect(tenure_cluster.address) as client, client.limit("openai", tokens=9):
        await client.limit("openai").hold(1)


# ---- what `run` takes from the job, and the faults that it injects ---------------------------------------------

JOB: dict[str, Any] = {"owner": "team", "runbook_url": "https://wiki.test/job"}
DUE = datetime(2026, 12, 9, 15, 30, tzinfo=UTC)


def test_a_run_has_the_zone_of_its_job() -> None:
    agent = tenure.Agent("shop")

    @agent.job("report", schedule="30 0 * * *", zone="Asia/Tokyo", **JOB)
    def report(run: tenure.SyncRun) -> list[str]:
        return [run.zone, run.due_local.isoformat()]

    assert testing.run(report, due=DUE).json() == ["Asia/Tokyo", "2026-12-10T00:30:00+09:00"]
    assert testing.run(report, due=DUE, zone="Europe/Berlin").json() == ["Europe/Berlin", "2026-12-09T16:30:00+01:00"]
    with pytest.raises(tenure.InvalidArgument, match="Mars/Base"):
        testing.run(report, zone="Mars/Base")
    agent.job("invalid", schedule="0 25 * * *", **JOB)(report)
    with pytest.raises(tenure.InvalidArgument, match="0-23 as the hour"):
        testing.run(report, job="invalid")
    agent.job("broken", schedule="0 5 * * *", zone="Europe/Berlim", **JOB)(report)
    with pytest.raises(ValueError, match="Choose one with job="):
        testing.run(report)
    with pytest.raises(tenure.InvalidArgument, match="Europe/Berlim"):
        testing.run(report, job="broken")


def test_effects_are_deduplicated_per_due_time(tenure_cluster: testing.Cluster) -> None:
    sent: list[str] = []
    send = tenure.effect(sent.append, name="email")
    for due in (DUE, DUE, DUE + timedelta(days=1)):
        testing.run(lambda run: send("ann"), due=due)
    assert sent == ["ann", "ann"]


@pytest.mark.parametrize("fault", [{"crash_after": 1}, {"kill_after": 1}, {"crash_after": 0}, {"crash_in_effect": 2}])
def test_a_fault_that_never_happens_fails_the_test(fault: dict[str, Any]) -> None:
    with pytest.raises(AssertionError, match="never happened"):
        testing.run(lambda run: tenure.effect(str.upper, name="email")("ann"), **fault)


def test_steps_count_as_crash_points_and_are_replayed() -> None:
    asked: list[str] = []

    @tenure.step
    def ask(question: str) -> None:
        asked.append(question)

    def handler(run: tenure.SyncRun) -> None:
        for question in ("sales", "costs", "plans"):
            ask(question)

    ended = testing.run(handler, crash_after=2, attempts=2)
    assert (ended.state, ended.attempts, asked) == ("succeeded", 2, ["sales", "costs", "plans"])


def test_a_crash_inside_an_effect_holds_the_occurrence() -> None:
    sent: list[str] = []

    @tenure.effect(name="email", key="to")
    def send(to: str) -> None:
        sent.append(to)

    def handler(run: tenure.SyncRun) -> None:
        for customer in ("ann", "bob", "eve"):
            with suppress(tenure.RecordUnknown):
                send(customer)

    ended = testing.run(handler, crash_in_effect=2, attempts=5)
    # An earlier attempt's doubt stops all new effects, even if the handler catches it.
    assert (ended.state, ended.attempts, ended.in_doubt, sent) == ("held", 2, ("email",), ["ann", "bob"])


def test_simulated_crash_releases_keys_of_all_clients_in_process() -> None:
    agent = tenure.Agent("shop")

    def handler(run: tenure.SyncRun) -> int:
        attempt = agent.connect_sync().begin("order", on_owner_loss="retry")
        assert isinstance(attempt, tenure.SyncAttempt)
        run.checkpoint("begun")
        attempt.complete()
        return attempt.number

    assert testing.run(handler, crash_after=1, attempts=2).json() == 2


@pytest.mark.parametrize(
    ("error", "fault", "state"),
    [(ValueError(), {}, "failed"), (tenure.NotNow("busy"), {}, "held"), (ValueError(), {"crash_after": 1}, "held")],
)
def test_an_at_most_once_run_does_not_start_again(error: Exception, fault: dict[str, Any], state: str) -> None:
    def handler(run: tenure.SyncRun) -> None:
        run.checkpoint("begun")
        raise error

    ended = testing.run(handler, delivery="at_most_once", attempts=3, **fault)
    assert (ended.state, ended.attempts) == (state, 1)


# ---- the limits of the fake ------------------------------------------------------------------------------------

NAMES_THE_REAL_ONE = r"tenure\.testing\.sidecar\(\)"


async def test_unsupported_call_recommends_real_sidecar(tenure_cluster: testing.Cluster) -> None:
    async with tenure.connect() as client, tenure.connect(tenant="acme") as foreign, client.lease("report"):
        await client.apply_job("report", limits=["models"], **JOB)
        for call in (
            client.preview_job("report"),
            client.explain("report"),
            client.trigger_job("report"),
            anext(client.watch()),
            anext(client.observe("report")),
            foreign.acquire("report"),
        ):
            with pytest.raises(tenure.Definite, match=NAMES_THE_REAL_ONE):
                await call


def test_handler_can_trigger_jobs_but_unsupported_calls_fail() -> None:
    client = tenure.Agent("shop").connect_sync
    assert testing.run(lambda run: client().trigger_job("next").state).result == b"pending"
    with pytest.raises(tenure.Definite, match=NAMES_THE_REAL_ONE):
        testing.run(lambda run: client().preview_job("next"), attempts=3)


@pytest.mark.parametrize("when", [{"schedule": "@daily"}, {"schedule": "every 1d"}, {"after": "1d"}])
def test_advancing_past_a_due_time_is_rejected(tenure_cluster: testing.Cluster, when: dict[str, Any]) -> None:
    tenure.Agent("shop").connect_sync().apply_job("report", **when, **JOB)
    tenure_cluster.advance(timedelta(hours=23))
    with pytest.raises(tenure.Definite, match=NAMES_THE_REAL_ONE):
        tenure_cluster.advance(timedelta(hours=1))


async def test_advancing_time_expires_waits_records_and_switches(tenure_cluster: testing.Cluster) -> None:
    tenure_cluster.take_lease("report")
    async with tenure.connect() as client:
        attempt = await client.begin("order", retention_ms=60_000)
        assert isinstance(attempt, tenure.Attempt)
        await attempt.complete()
        await client.set_switch("pause", "maintenance", expires_after=60)
        waiting = asyncio.create_task(client.acquire("report", wait=60))
        await eventually(lambda: tenure_cluster.sidecar.waiting.get("report"))
        tenure_cluster.advance(61)
        with pytest.raises(tenure.LeaseHeld):
            await waiting
        assert isinstance(await client.begin("order", on_owner_loss="retry"), tenure.Attempt)
        async with client.guard():
            pass


@pytest.mark.parametrize(
    ("given", "state", "calls"),
    [({}, "failed", 5), ({"budget_usd": 1}, "failed", 5), ({"budget_usd": 0.05}, "not_now", 0)],
)
async def test_run_obeys_the_cap_of_the_job(given: Any, state: str, calls: int) -> None:
    agent = tenure.Agent("shop")
    paid = []

    @agent.job("report", owner="me", runbook_url="https://runbooks.test/x", max_cost_micros=550_000)
    async def report(run: tenure.Run) -> None:
        for _ in range(3):
            async with run.reserve(usd=0.1) as call:
                paid.append(run.attempt)
                call.settle(usd=0.1)
        raise ValueError("no")

    ended = await testing.run(report, attempts=5, **given)
    assert (ended.state, len(paid)) == (state, calls) and isinstance(ended.exception, tenure.OverBudget)
