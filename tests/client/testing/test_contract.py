"""One contract for the fake cluster and a real sidecar: every test here runs against both."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import pydantic
import pytest
import tenure
from tenure import testing
from tenure._session.records.doubts import list_records
from tenure.v1 import dedup_pb2

from tests.client.sidecar_helpers import until_served, working
from tests.client.testing.backends import JOB, outcome, rejected
from tests.client.testing.backends import address as address
from tests.client.testing.backends import client as client
from tests.client.testing.backends import name as name
from tests.client.testing.backends import real as real
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


@pytest.fixture
async def other(address: str) -> AsyncIterator[tenure.Client]:
    async with tenure.connect(address, agent="two") as opened:
        yield opened


# ---- triggers with keys, and results ---------------------------------------------------------------------------


async def test_repeated_key_may_reorder_its_payload(client: tenure.Client, name: str) -> None:
    await client.apply_job(name, **JOB)
    await client.trigger_job(name, key="a", payload='{"a":1,"b":2}')
    assert (await client.trigger_job(name, key="a", payload='{"b": 2, "a": 1}')).repeated
    with rejected(tenure.RecordMismatch, "RECORD_MISMATCH"):
        await client.trigger_job(name, key="a", payload='{"a":true,"b":2}')


@pytest.mark.parametrize("form", ["{}", '[{}, "1.0"]'])
async def test_repeated_key_may_respell_numbers(client: tenure.Client, name: str, form: str) -> None:
    await client.apply_job(name, **JOB)
    await client.trigger_job(name, key="a", payload=form.format("150"))
    for same in ("150.00", "1.5E+2"):
        assert (await client.trigger_job(name, key="a", payload=form.format(same))).repeated
    for other in ("150.00000000000000000000000000000001", "15", '"150"', "15e999999999999999999999"):
        with pytest.raises(tenure.RecordMismatch) as caught:
            await client.trigger_job(name, key="a", payload=form.format(other))
        assert f"job {name} was already triggered with the key 'a' and another payload" in str(caught.value)
        assert "use a new key" in str(caught.value)
        assert caught.value.facts == {"job": name, "key": "a"}


async def test_repeated_key_starts_one_occurrence(
    address: str, client: tenure.Client, other: tenure.Client, name: str
) -> None:
    runs: list[bytes] = []
    client.job(f"{name}*")(lambda run: runs.append(run.payload) or len(runs))
    with rejected(tenure.NotFound, "JOB_NOT_FOUND"):
        await other.trigger_job(name, key="a")
    for job in (name, f"{name}-2"):
        await client.apply_job(job, payload="default", **JOB)
    drain = await client.set_switch("drain", "test", job=name)
    with rejected(tenure.SwitchedOff, "SWITCHED_OFF"):
        await other.trigger_job(name, key="a")
    with rejected(tenure.NotFound, "RECORD_NOT_FOUND"):
        await other.wait_for_result(name, key="a")
    await client.clear_switch(drain.switch_id, "test")

    same = await asyncio.gather(*(each.trigger_job(name, key="a") for each in (client, other) * 5))
    assert len({each.ref for each in same}) == [each.repeated for each in same].count(False) == 1
    assert (await other.trigger_job(name, key="b")).state == "pending", "the overlap policy does not skip it"
    for payload in ("default", b""):
        with rejected(tenure.RecordMismatch, "RECORD_MISMATCH"):
            await other.trigger_job(name, key="a", payload=payload)
    for key, reason in (("", "KEY_INVALID"), ("k" * 513, "KEY_INVALID"), (7, "")):
        with rejected(tenure.InvalidArgument, reason):
            await other.trigger_job(name, key=key)
    with pytest.raises(tenure.InvalidArgument, match="also pass key"):
        await other.wait_for_result(name)
    with pytest.raises(tenure.ResultTimeout, match="may still get one"):
        await other.wait_for_result(same[0], timeout=0.01)

    async with working(client), tenure.connect(address, session=False) as web:
        assert await web.wait_for_result(name, key="b") == 2
        assert await web.wait_for_result(same[0].ref, timeout=0) == 1
        assert await web.wait_for_result(await web.trigger_job(f"{name}-2", key="a", payload="own")) == 3
        await client.set_switch("pause", "test", job=name)
        assert (await web.trigger_job(name, key="a")).state == "succeeded"
        await client.delete_job(name)
        assert (await web.trigger_job(name, key="a")).repeated
    assert runs == [b"default", b"default", b"own"]


async def test_result_has_the_type_that_was_returned(address: str, client: tenure.Client, name: str) -> None:
    values = [None, "", "42", '{"a": 1}', "caf\u00e9", b"", b"42", b"\xff", 42, False, {"a": [1.5, None]}]
    client.job(name)(lambda run: values[run.json()])
    await client.apply_job(name, **JOB)

    def route() -> list[object]:
        with tenure.connect_sync(address) as web:
            return [web.wait_for_result(web.trigger_job(name, payload=at)) for at in range(len(values))]

    async with working(client):
        assert list(map(repr, await asyncio.to_thread(route))) == list(map(repr, values))


async def test_each_outcome_has_its_own_error(client: tenure.Client, name: str) -> None:
    @tenure.effect
    async def charge() -> None:
        raise TimeoutError

    @client.job(name)
    async def handler(run: tenure.Run) -> object:
        if run.payload == b"late" and run.attempt < 3:
            raise tenure.NotNow(after=0.01) if run.attempt == 1 else tenure.Retry("again", after=0.01)
        if run.payload == b"fail":
            raise tenure.Permanent("no such customer")
        if run.payload == b"doubt":
            await charge()
        return object() if run.payload == b"object" else run.attempt

    async def result(payload: str) -> object:
        return await client.wait_for_result(await client.trigger_job(name, payload=payload))

    await client.apply_job(name, **JOB)
    async with working(client):
        assert await result("late") == 3
        with pytest.raises(tenure.OccurrenceFailed, match="no such customer"):
            await result("fail")
        with rejected(tenure.ResultNotKept, "RESULT_NOT_KEPT"):
            await result("object")
        with rejected(tenure.OccurrenceUnknown, "HELD"):
            await result("doubt")
    waiting = asyncio.create_task(client.wait_for_result(await client.trigger_job(name)))
    await client.trigger_job(name)
    await client.delete_job(name)
    with rejected(tenure.OccurrenceCancelled, "CANCELLED"):
        await waiting
    with rejected(tenure.ResultNotKept, "FORGOTTEN"):
        await client.wait_for_result(f"{name}@1.1")


class Login(pydantic.BaseModel):
    user_id: uuid.UUID = pydantic.Field(alias="userId")
    password: pydantic.SecretStr | None = None


async def test_models_travel_as_json_and_losses_are_explained(client: tenure.Client, name: str) -> None:
    login = Login(userId=uuid.UUID(int=1))
    secret = Login(userId=login.user_id, password=pydantic.SecretStr("hunter2"))
    lost = {"result.password is a secret": secret, "result.a is not JSON": {"a": object()}, "900001": "x" * 900_001}
    client.job(name)(lambda run: lost.get(run.payload.decode()) or Login(**run.json()))
    await client.apply_job(name, payload=login, **JOB)
    async with working(client):
        for payload in (None, login):
            result = await client.wait_for_result(await client.trigger_job(name, payload=payload))
            assert result == {"userId": str(login.user_id), "password": None}
        for why in lost:
            with pytest.raises(tenure.ResultNotKept, match=f"its result was not kept .*{why}") as raised:
                await client.wait_for_result(await client.trigger_job(name, payload=why))
            assert raised.value.facts["why"].startswith("result_not_kept: ")
    with pytest.raises(TypeError, match=r"payload\.password is a secret"):
        await client.trigger_job(name, payload=secret)


@pytest.mark.parametrize("is_async", [True, False])
async def test_waiting_parent_keeps_its_slot(client: tenure.Client, address: str, name: str, is_async: bool) -> None:
    child = f"{name}-child"

    async def parent(run: tenure.Run) -> object:
        return await client.wait_for_result(await client.trigger_job(child, key="a"), timeout=0.2)

    def plain_parent(run: tenure.SyncRun) -> object:
        with tenure.connect_sync(address) as own:
            return own.wait_for_result(own.trigger_job(child, key="a"), timeout=0.2)

    client.job(name)(parent if is_async else plain_parent)
    client.job(child)(lambda run: "done")
    for job in (name, child):
        await client.apply_job(job, attempts_max=1, **JOB)
    queued = await client.trigger_job(name)
    with pytest.raises(tenure.ResultTimeout) as outside:
        await client.wait_for_result(queued, timeout=0)
    assert "keeps its slot" not in str(outside.value)
    async with working(client, slots=1):
        with pytest.raises(tenure.OccurrenceFailed) as failed:
            await client.wait_for_result(queued)
        assert "keeps its slot while it waits. If the job lacks a free one, raise slots" in failed.value.facts["error"]
        assert await client.wait_for_result(child, key="a") == "done"


# ---- leases ----------------------------------------------------------------------------------------------------


async def queued(client: tenure.Client, name: str, count: int) -> None:
    async def enough() -> bool:
        return len((await client.get_lease(name)).waiters) == count

    await eventually(enough)


async def test_lease_admits_holders_up_to_capacity(
    address: str, client: tenure.Client, other: tenure.Client, name: str
) -> None:
    first = await client.acquire(name, capacity=2, metadata="a")
    second = await other.acquire(name, capacity=2)
    info = await client.get_lease(name)
    holders = [(each.token, each.agent, each.metadata) for each in info.holders]
    assert (info.capacity, holders) == (2, [(first.token, "one", "a"), (second.token, "two", "")])
    async with tenure.connect(address) as third:
        with rejected(tenure.LeaseHeld, "LEASE_HELD"):
            await third.acquire(name, capacity=2)
        with rejected(tenure.Definite, "LEASE_CAPACITY_MISMATCH"):
            await third.acquire(name, wait=30)
        await first.release()
        assert (await third.acquire(name, capacity=2, wait=30)).token > second.token
    assert await client.check(name, second.token) and not await client.check(name, first.token)


async def test_waiters_time_out_and_are_served_by_priority(
    address: str, client: tenure.Client, other: tenure.Client, name: str
) -> None:
    lease = await client.acquire(name)
    with pytest.raises(tenure.LeaseHeld) as caught:
        await other.acquire(name, wait=0.05)
    assert (caught.value.holder, caught.value.token) == (client.session_id, lease.token)
    async with tenure.connect(address) as third:
        low = asyncio.create_task(other.acquire(name, wait=30))
        await queued(client, name, 1)
        high = asyncio.create_task(third.acquire(name, wait=30, priority=5, metadata="urgent"))
        await queued(client, name, 2)
        await lease.release()
        urgent = await high
        assert [each.metadata for each in (await client.get_lease(name)).holders] == ["urgent"]
    assert (await low).token > urgent.token


async def test_leases_can_be_read_without_a_session(address: str, client: tenure.Client, name: str) -> None:
    leases = [await client.acquire(f"{name}/{suffix}") for suffix in "cab"]
    await leases[2].release()
    async with tenure.connect(address, session=False) as reader:
        assert [each.name async for each in reader.list_leases(name, page_size=1)] == [f"{name}/a", f"{name}/c"]
        assert not (await reader.get_lease(f"{name}/b")).holders
        assert await reader.check(f"{name}/c", leases[0].token)
        assert not await reader.check(f"{name}/c", 2**60)


async def test_lease_can_be_revoked_and_transferred(client: tenure.Client, other: tenure.Client, name: str) -> None:
    lease = await client.acquire(name)
    await other.revoke_lease(name, lease.token, "stuck")
    await eventually(lambda: lease.lost)
    assert lease.lost is not None and lease.lost.cause == "operator"
    with rejected(tenure.StaleToken, "TOKEN_STALE"):
        await other.revoke_lease(name, lease.token, "again")
    granted: list[tenure.Lease] = []
    other.on_granted(granted.append)
    lease = await client.acquire(name)
    with rejected(tenure.Definite, "TRANSFER_TARGET_INVALID"):
        await lease.transfer("nobody")
    token = await lease.transfer(other.session_id)
    await eventually(lambda: granted)
    assert granted[0].token == token > lease.token


async def test_invalid_arguments_are_rejected(client: tenure.Client, name: str) -> None:
    calls: list[tuple[str, Callable[[], Awaitable[object]]]] = [
        ("NAME_INVALID", lambda: client.acquire(" bad/")),
        ("NAME_INVALID", lambda: client.acquire("x" * 257)),
        ("NAME_INVALID", lambda: client.get_lease("a\nb")),
        ("NAME_INVALID", lambda: client.limit("bad/").take()),
        ("NAME_INVALID", lambda: client.apply_job(" bad", **JOB)),
        ("VALUE_OUT_OF_RANGE", lambda: client.acquire(f"{name}/a", capacity=0)),
        ("VALUE_OUT_OF_RANGE", lambda: client.acquire(f"{name}/b", priority=101)),
        ("VALUE_OUT_OF_RANGE", lambda: client.check(name, 0)),
        ("FIELD_TOO_LARGE", lambda: client.acquire(name, metadata="x" * 1_025)),
        ("FIELD_TOO_LARGE", lambda: client.begin(name, fingerprint=bytes(257))),
        ("KEY_INVALID", lambda: client.begin(" ")),
        ("KEY_INVALID", lambda: client.begin("x" * 513)),
        ("FIELD_REQUIRED", lambda: client.set_switch("pause", "")),
    ]
    for reason, call in calls:
        with rejected(tenure.InvalidArgument, reason):
            await call()


# ---- records ---------------------------------------------------------------------------------------------------


async def begin(client: tenure.Client, key: str, **options: Any) -> tenure.Attempt:
    attempt = await client.begin(key, **options)
    assert isinstance(attempt, tenure.Attempt)
    return attempt


async def test_a_record_completes_once(client: tenure.Client, other: tenure.Client, name: str) -> None:
    await (await begin(client, name, payload=1)).fail("busy", retryable=True)
    with rejected(tenure.RecordMismatch, "RECORD_MISMATCH"):
        await client.begin(name, 2)
    attempt = await begin(client, name, payload=1)
    assert attempt.number == 2
    assert isinstance(await other.begin(name, 1, wait=0.05), tenure.InProgress)
    waiting = asyncio.create_task(other.begin(name, 1, wait=30))
    await other.get_record(name)
    await attempt.complete(b"paid")
    done = await waiting
    assert isinstance(done, tenure.Completed) and done.result == b"paid"


@pytest.mark.parametrize(("policy", "outcome"), [("retry", tenure.Attempt), ("unknown", tenure.UnknownOutcome)])
async def test_owner_loss_follows_its_policy(
    address: str, client: tenure.Client, name: str, policy: str, outcome: type
) -> None:
    async with tenure.connect(address) as owner:
        await begin(owner, name, on_owner_loss=policy)
    assert isinstance(await client.begin(name), outcome)


async def test_revoked_fence_rejects_completion(client: tenure.Client, other: tenure.Client, name: str) -> None:
    lease = await client.acquire(name)
    attempt = await begin(client, name, fence=lease)
    await other.revoke_lease(name, lease.token, "stuck")
    with rejected(tenure.StaleToken, "FENCE_STALE"):
        await attempt.complete()


# ---- switches and limits ---------------------------------------------------------------------------------------


async def test_tenant_kill_revokes_leases(client: tenure.Client, other: tenure.Client, name: str) -> None:
    lease = await client.acquire(name)
    switch = await other.set_switch("kill", "incident")
    try:
        await eventually(lambda: lease.lost)
        assert lease.lost is not None and lease.lost.cause == "killed"
        assert not await other.check(name, lease.token)
        for call in (other.acquire, other.begin):
            with rejected(tenure.SwitchedOff, "SWITCHED_OFF"):
                await call(f"{name}-2")
        with rejected(tenure.Definite, "SWITCH_STRONGER"):
            await other.set_switch("pause", "weaker")
    finally:
        await other.clear_switch(switch.switch_id, "over")
    assert (await other.acquire(f"{name}-2")).valid
    with rejected(tenure.NotFound, "SWITCH_NOT_FOUND"):
        await other.clear_switch("k999999", "no such switch")


async def test_paused_job_rejects_triggers(client: tenure.Client, name: str) -> None:
    await client.apply_job(name, **JOB)
    switch = await client.set_switch("pause", "maintenance", job=name)
    assert (await client.get_job(name)).switch_id == switch.switch_id
    with pytest.raises(tenure.SwitchedOff) as caught:
        await client.trigger_job(name)
    assert (caught.value.switch_id, caught.value.mode) == (switch.switch_id, "pause")
    await client.clear_switch(switch.switch_id, "done")
    assert (await client.trigger_job(name)).state == "pending"


async def test_limit_in_backoff_rejects_take(client: tenure.Client, name: str) -> None:
    await client.limit(name).take(tokens=9)
    await client.limit(name).hold(600)
    with pytest.raises(tenure.LimitReached) as caught:
        await client.limit(name).take(wait=1)
    assert caught.value.retry_delay > 1


# ---- definitions of jobs ---------------------------------------------------------------------------------------


async def test_jobs_get_revisions_and_can_be_deleted(client: tenure.Client, name: str) -> None:
    for call in (client.get_job, client.trigger_job, client.delete_job):
        with rejected(tenure.NotFound, "JOB_NOT_FOUND"):
            await call(name)
    assert [await client.apply_job(name, **JOB, priority=each) for each in (1, 1, 2)] == [1, 1, 2]
    with rejected(tenure.JobConflict, "JOB_REVISION_MISMATCH"):
        await client.apply_job(name, **JOB, expected_revision=1)
    assert await client.apply_job(name, **JOB, expected_revision=2) == (await client.get_job(name)).revision == 3
    assert await client.apply_job(name, **JOB, expected_revision=2) == 3, "a repeat changes nothing"
    states = [(await client.trigger_job(name, payload=payload)).state for payload in (None, None, None, "order")]
    assert states == ["pending"] * 4
    assert (await client.get_job(name)).pending == 3, "two triggers share a follow-up"
    await client.delete_job(name)
    assert sorted(each.state for each in await client.occurrences(name)) == ["cancelled"] * 3


VALID_CRON = [
    "@daily", "@Hourly", "*/15 6-18 * * MON-FRI", "5/10 0,12 1-31/2 jan-mar 7", "0 0 L * *", "0 0 LW * *", "0 0 * * 5L",
    "0 0 * * FRI#2", "0 0 29 2 *", "0 0 30 2 MON", "0 0 1,L * 0-7", "*/60 * * * *",
]  # fmt: skip
INVALID_CRON = [
    "0 25 * * *", "60 * * * *", "* * * *", "* * * * * *", "@reboot", "0 0 ? * MON", "0 0 15W * *", "0 22-5 * * *",
    "*/0 * * * *", "*/61 * * * *", "5-5/10 * * * *", "0 0 0 * *", "0 0 30 2 *", "0 0 31 4,6 *", "0 0 * 13 *",
    "0 0 * * 8", "0 0 * * FRIL", "0 0 * * 5#6", "0 0 L/2 * *", "0 MON * * *", "1, * * * *", "0 1\N{EN DASH}5 * * *",
]  # fmt: skip
SOON = datetime(2100, 1, 1, tzinfo=UTC)
INVALID_OPTIONS: list[tuple[str, dict[str, Any]]] = [
    *(("schedule.cron", {"schedule": cron}) for cron in INVALID_CRON),
    *(("schedule.zone", {"zone": zone}) for zone in ("Mars/Base", "europe/berlin", "UTC+2", "CEST", "localtime")),
    *(("schedule.exclude", {"schedule": "@daily", "exclude": [day]}) for day in ("13-01", "2026-12-27/2026-12-24")),
    ("schedule.interval.every_ms", {"schedule": timedelta(milliseconds=10)}),
    ("schedule.interval.anchor_wall_ms", {"schedule": "every 8h", "anchor": datetime(1969, 1, 1, tzinfo=UTC)}),
    ("schedule.end_wall_ms", {"schedule": "@daily", "start": SOON, "end": SOON}),
    ("owner", {"owner": ""}),
    ("runbook_url", {"runbook_url": "wiki"}),
    ("priority", {"priority": 101}),
    ("timeout_ms", {"run_timeout": 0.5}),
    ("payload", {"payload": bytes(65_537)}),
    ("retry.attempts_max", {"attempts_max": 0}),
    ("retry.attempts_max", {"delivery": "at_most_once", "attempts_max": 2}),
    ("on_holder_loss", {"delivery": "at_most_once", "on_holder_loss": "retry"}),
    ("catch_up_max", {"misfire_policy": "all"}),
    ("concurrent_max", {"overlap_policy": "allow"}),
    ("jitter_ms", {"jitter": 3_600}),
    ("expected_by", {"expected_by": "06:00"}),
]


async def test_valid_schedules_are_accepted(client: tenure.Client, name: str) -> None:
    for revision, cron in enumerate(VALID_CRON, 1):
        options = {"schedule": cron, "zone": "Asia/Tokyo", "exclude": ["12-25", "2026-12-24 18:00/2026-12-27"], **JOB}
        assert await client.apply_job(name, **options) == revision, cron
    await client.delete_job(name)


async def test_invalid_definition_is_rejected_with_field(client: tenure.Client, name: str) -> None:
    for field, options in INVALID_OPTIONS:
        try:
            outcome: object = await client.apply_job(name, **{**JOB, **options})
        except tenure.InvalidArgument as error:
            outcome = error.field
        assert outcome == f"jobs[0].spec.{field}", options


# ---- runs ------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def triggered(client: tenure.Client, name: str, handler: Any, **options: Any) -> AsyncIterator[None]:
    """Serve a new job, and trigger it once."""
    await client.apply_job(name, **JOB, retry_initial=0, **options)
    client.job(name)(handler)
    async with working(client, finish_timeout=0):
        await client.trigger_job(name)
        yield


async def test_a_run_receives_the_definition_of_its_job(client: tenure.Client, name: str) -> None:
    seen: list[object] = []

    async def handler(run: tenure.Run) -> None:
        seen.extend((run.zone, run.due_local.utcoffset(), run.due_local == run.due, run.json()))
        seen.append(run.key("mail") == f"{run.idempotency_key}-mail")

    async with triggered(client, name, handler, zone="Asia/Tokyo", payload=[7]):
        assert (await outcome(client, name)).state == "succeeded"
    assert seen == ["Asia/Tokyo", timedelta(hours=9), True, [7], True]


@pytest.mark.parametrize(
    ("error", "options", "attempts"),
    [
        (ValueError("no"), {}, 3),
        (ValueError("no"), {"attempts_max": 2}, 2),
        (ValueError("no"), {"retry_on_failure": False}, 1),
        (ValueError("no"), {"delivery": "at_most_once"}, 1),
        (tenure.Permanent("no"), {}, 1),
    ],
)
async def test_failed_run_retries_from_its_checkpoint(
    client: tenure.Client, name: str, error: Exception, options: dict[str, Any], attempts: int
) -> None:
    seen: list[bytes] = []

    async def handler(run: tenure.Run) -> None:
        seen.append(run.last_checkpoint or b"0")
        await run.checkpoint(str(run.attempt))
        raise error

    async with triggered(client, name, handler, **options):
        ended = await outcome(client, name)
    assert (ended.state, ended.attempt, seen) == ("failed", attempts, [b"0", b"1", b"2"][:attempts])


@pytest.mark.parametrize(("cap", "attempts", "calls"), [(55, 2, 5), (60, 2, 6), (5, 1, 0)])
async def test_token_cap_applies_across_all_attempts(
    client: tenure.Client, name: str, cap: int, attempts: int, calls: int
) -> None:
    paid: list[int] = []

    async def handler(run: tenure.Run) -> None:
        for _ in range(3):
            async with run.reserve(tokens=10) as call:
                paid.append(run.attempt)
                call.settle(tokens=10)
        raise ValueError("no")

    async with triggered(client, name, handler, max_tokens=cap):
        ended = await outcome(client, name)
    assert (ended.state, ended.reason, ended.attempt, len(paid)) == ("failed", "over_cap", attempts, calls)


@pytest.mark.parametrize("how", ["delete", "kill"])
async def test_an_interrupted_run_is_cancelled(client: tenure.Client, name: str, how: str) -> None:
    started = asyncio.Event()

    async def handler(run: tenure.Run) -> None:
        started.set()
        await asyncio.Event().wait()

    async with triggered(client, name, handler):
        await started.wait()
        await (client.delete_job(name) if how == "delete" else client.set_switch("kill", "incident", job=name))
        assert (await outcome(client, name)).state == "cancelled"


# ---- queued work, retries by command, and lists ----------------------------------------------------------------


@pytest.mark.parametrize("mode", ["pause", "drain"])
async def test_a_queued_trigger_survives_a_switch(client: tenure.Client, name: str, mode: Any) -> None:
    seen: list[object] = []
    await client.apply_job(name, **JOB)
    await client.trigger_job(name, payload=[7])
    switch = await client.set_switch(mode, "maintenance", job=name)
    client.job(name)(lambda run: seen.append(run.json()))
    async with working(client):
        await until_served(client, name)
        assert [each.state for each in await client.occurrences(name)] == ["pending"]
        await client.clear_switch(switch.switch_id, "done")
        assert ((await outcome(client, name)).state, seen) == ("succeeded", [[7]])


async def test_a_retry_continues_the_same_occurrence(client: tenure.Client, name: str) -> None:
    calls: list[str] = []
    inputs: list[tuple[str, object, bytes]] = []

    async def call(what: str) -> None:
        calls.append(what)

    async def handler(run: tenure.Run) -> None:
        inputs.append((run.idempotency_key, run.json(), run.last_checkpoint or b""))
        await tenure.step(call, name="draft", varies="calls")("model")
        await tenure.effect(call, name="email", varies="calls")("ann")
        await run.checkpoint("sent")
        if run.attempt < 6:
            raise ValueError("no")

    async with triggered(client, name, handler, attempts_max=2, payload=[7]):
        first = await outcome(client, name)
        assert (first.state, first.attempt, first.can_retry, first.retries) == ("failed", 2, True, 0)
        assert (await client.retry_job(name, dry_run=True)).state == "failed"
        await client.retry_job(first)
        assert (await outcome(client, name)).attempt == 4
        with rejected(tenure.AttemptStale, "ATTEMPT_STALE"):
            await client.retry_job(first)
        due = datetime.fromtimestamp(first.due_wall_ms / 1000, UTC)
        pause = await client.set_switch("pause", "maintenance", job=name)
        assert (await client.retry_job(name, due)).state == "pending"
        await client.clear_switch(pause.switch_id, "done")
        last = await outcome(client, name)
    assert (last.state, last.attempt, last.can_retry, last.retries) == ("succeeded", 6, False, 2)
    assert calls == ["model", "ann"]
    assert inputs[1:] == [(inputs[0][0], [7], b"sent")] * 5
    with rejected(tenure.Definite, "OCCURRENCE_NOT_RETRYABLE"):
        await client.retry_job(name, due)
    with rejected(tenure.NotFound, "OCCURRENCE_NOT_FOUND"):
        await client.retry_job(name)


async def test_retry_is_rejected_under_kill_or_without_confirmation(client: tenure.Client, name: str) -> None:
    async def handler(run: tenure.Run) -> None:
        raise ValueError("no")

    async with triggered(client, name, handler, delivery="at_most_once"):
        await outcome(client, name)
        with pytest.raises(tenure.Definite) as caught:
            await client.retry_job(name, dry_run=True)
        assert caught.value.facts["cause"] == "at_most_once"
        await client.set_switch("kill", "incident", job=name)
        killed = await outcome(client, name)
        assert not killed.can_retry and "incident" in killed.why_no_retry
        with rejected(tenure.SwitchedOff, "SWITCHED_OFF"):
            await client.retry_job(name)


async def test_jobs_and_occurrences_are_listed_by_pattern(client: tenure.Client, name: str) -> None:
    async def list_jobs(pattern: str) -> list[tuple[str, int]]:
        return [(job.name[-2:], job.pending) async for job in client.list_jobs(name + pattern, page_size=2)]

    async def list_occurrences(pattern: str, **filters: Any) -> list[str]:
        return [f"{each.job[-2:]} {each.state}" for each in await client.occurrences(name + pattern, **filters)]

    for job in ("b1", "a2", "a1"):
        await client.apply_job(name + job, **JOB)
    for job in ("a1", "b1"):
        await client.trigger_job(name + job)
    await client.cancel_occurrence(await client.trigger_job(name + "a1"))
    assert await list_jobs("*") == [("a1", 1), ("a2", 0), ("b1", 1)]
    assert await list_jobs("?1") == [("a1", 1), ("b1", 1)]
    assert await list_occurrences("*", limit=None) == ["a1 cancelled", "a1 pending", "b1 pending"]
    assert await list_occurrences("*", limit=2, state="pending") == ["a1 pending", "b1 pending"]
    assert await list_occurrences("[b]*", state=["pending", "skipped"]) == ["b1 pending"]
    assert await list_occurrences("*", since="1h") == ["a1 cancelled"]
    assert await list_occurrences("*", since=SOON) == []
    with pytest.raises(tenure.InvalidArgument, match="state must be one of pending"):
        await list_occurrences("*", state="broken")


# ---- steps and effects in doubt --------------------------------------------------------------------------------


async def test_step_runs_once_across_attempts(client: tenure.Client, name: str) -> None:
    asked: list[str] = []
    answers: list[object] = []

    @tenure.step
    async def ask(question: str) -> tuple[str, datetime]:
        asked.append(question)
        return question, SOON

    async def handler(run: tenure.Run) -> None:
        answers.append([await ask(question) for question in ("sales", "costs", "sales")])
        if run.attempt == 1:
            raise ValueError("no")

    async with triggered(client, name, handler):
        assert (await outcome(client, name)).state == "succeeded"
    assert asked == ["sales", "costs", "sales"]
    assert answers == [[("sales", SOON), ("costs", SOON), ("sales", SOON)]] * 2


@tenure.resource
class Newsletter:
    """Emails two customers. The first email to Ann times out."""

    def __init__(self) -> None:
        self.tried: list[str] = []

    @tenure.effect(name="email", key="customer")
    async def send(self, customer: str) -> None:
        self.tried.append(customer)
        if self.tried == ["ann"]:
            raise TimeoutError

    async def handler(self, run: tenure.Run) -> None:
        for customer in ("ann", "bob"):
            with suppress(TimeoutError):
                await self.send(customer)


@pytest.mark.parametrize(("happened", "tried"), [(True, ["ann", "bob"]), (False, ["ann", "bob", "ann"])])
async def test_a_doubt_holds_the_occurrence_until_it_is_settled(
    client: tenure.Client, name: str, happened: bool, tried: list[str]
) -> None:
    newsletter = Newsletter()
    async with triggered(client, name, newsletter.handler, attempts_max=1):
        held = await outcome(client, name)
        assert (held.state, held.held, held.reason) == ("unknown", True, "effect_in_doubt")
        (effect,) = await client.effects_in_doubt(name)
        assert (effect.job, effect.name, effect.detail, effect.attempt) == (name, "email", "ann", 1)
        await client.settle_effect(effect, happened=happened, reason="asked the mail server")
        ended = await outcome(client, name)
    # The second attempt only replays the error that the first one has caught.
    assert (ended.state, ended.attempt, newsletter.tried) == ("succeeded", 3, tried)
    assert await client.effects_in_doubt(name) == []


@pytest.fixture
def brief_wait(client: tenure.Client) -> None:
    client._connection.replay_quiet_s = (0.01, 0.01)


@pytest.mark.usefixtures("brief_wait")
@pytest.mark.parametrize(("happened", "sent"), [(True, ["old"]), (False, ["old", "new"])])
async def test_a_changed_path_is_held_until_settled(
    client: tenure.Client, name: str, happened: bool, sent: list[str]
) -> None:
    outbox: list[str] = []
    results: list[str] = []

    @tenure.effect
    async def send(text: str) -> str:
        outbox.append(text)
        return text

    async def handler(run: tenure.Run) -> None:
        results.append(await send("old" if run.attempt == 1 else "new"))
        if run.attempt == 1:
            raise ValueError("no")

    async with triggered(client, name, handler):
        assert (await outcome(client, name)).held
        (effect,) = await client.effects_in_doubt(name)
        assert effect.stands_for and "old" in effect.error and outbox == ["old"]
        await client.settle_effect(effect, happened=happened, reason="compared the calls")
        ended = await outcome(client, name)
    assert (ended.state, results, outbox) == ("succeeded", ["old", sent[-1]], sent)


@pytest.mark.usefixtures("brief_wait")
@pytest.mark.parametrize(("saved_first", "state"), [(False, "succeeded"), (True, "unknown")])
async def test_only_effects_before_checkpoint_may_be_skipped_on_retry(
    client: tenure.Client, name: str, saved_first: bool, state: str
) -> None:
    @tenure.effect
    async def send(to: str) -> None: ...

    async def handler(run: tenure.Run) -> None:
        if not run.last_checkpoint:
            await run.checkpoint("ann" if saved_first else "")
            await send("ann")
            await run.checkpoint("ann")
            raise ValueError("no")
        await send("bob")

    async with triggered(client, name, handler):
        assert (await outcome(client, name)).state == state


@pytest.mark.usefixtures("brief_wait")
async def test_changed_effect_key_after_unstorable_step_holds_occurrence(client: tenure.Client, name: str) -> None:
    @tenure.effect(key="to")
    async def send(to: str) -> None: ...

    @tenure.step
    async def choose() -> object:
        return object()

    async def handler(run: tenure.Run) -> None:
        await choose()
        await send("ann" if run.attempt == 1 else "bob")
        if run.attempt == 1:
            raise ValueError("no")

    async with triggered(client, name, handler):
        assert (await outcome(client, name)).held


async def test_successful_occurrence_reports_effects_that_were_not_done(client: tenure.Client, name: str) -> None:
    @tenure.effect(key="to")
    async def send(to: str) -> None:
        raise tenure.NotDone

    async def handler(run: tenure.Run) -> None:
        with suppress(tenure.NotDone):
            await send("ann")

    async with triggered(client, name, handler):
        ended = await outcome(client, name)
    assert (ended.state, ended.reason) == ("succeeded", "effects_not_done: 1")
    request = dedup_pb2.ListRecordsRequest(tenant="default", prefix=name)
    (record,) = await list_records(client._connection, request, 30)
    assert record.rejected and record.placement.decorated and record.placement.key_definition
    assert record.run_token and record.ended_revision


async def test_at_most_once_stays_held_after_doubt_is_resolved(client: tenure.Client, name: str) -> None:
    async with triggered(client, name, Newsletter().handler, delivery="at_most_once"):
        await outcome(client, name)
        (effect,) = await client.effects_in_doubt(name)
        await client.settle_effect(effect, happened=True, reason="asked the mail server")
        held = await outcome(client, name)
    assert (held.held, held.reason, held.attempt) == (True, "effects_settled: at most once", 1)


async def test_a_kill_inside_an_effect_leaves_it_in_doubt(client: tenure.Client, name: str) -> None:
    started = asyncio.Event()

    @tenure.effect
    async def send() -> None:
        started.set()
        await asyncio.Event().wait()

    async def handler(run: tenure.Run) -> None:
        await send()

    async with triggered(client, name, handler):
        await started.wait()
        await client.set_switch("kill", "incident", job=name)
        held = await outcome(client, name)
        assert (held.held, held.reason) == (True, "effect_in_doubt: cancelled")
        (effect,) = await client.effects_in_doubt(name)
        await client.settle_effect(effect, happened=False, reason="asked the mail server")
        assert (await outcome(client, name)).state == "cancelled"


@pytest.mark.parametrize(("nothing_done", "expected"), [(True, ("succeeded", False, 2)), (False, ("unknown", True, 1))])
async def test_at_most_once_run_defers_only_if_nothing_was_done(
    client: tenure.Client, name: str, nothing_done: bool, expected: tuple[str, bool, int]
) -> None:
    async def handler(run: tenure.Run) -> None:
        if run.attempt == 1:
            raise tenure.NotNow("busy", after=0.01, nothing_done=nothing_done)

    async with triggered(client, name, handler, delivery="at_most_once"):
        ended = await outcome(client, name)
    assert (ended.state, ended.held, ended.attempt) == expected


@pytest.mark.parametrize(
    ("error", "options", "state", "for_run"),
    [
        (None, {}, "succeeded", "succeeded"),
        (tenure.Permanent("no"), {}, "failed", "failed"),
        (ValueError("no"), {"retry_on_failure": False}, "failed", "failed"),
        (TimeoutError(), {}, "unknown", "held"),
        (tenure.NotNow("busy"), {"delivery": "at_most_once"}, "unknown", "held"),
    ],
)
async def test_testing_run_predicts_real_cluster_outcome(
    real: sidecars.Process, name: str, error: Exception | None, options: dict[str, Any], state: str, for_run: str
) -> None:
    zones: list[tuple[str, timedelta | None]] = []

    @tenure.effect
    async def send() -> None:
        if isinstance(error, TimeoutError):
            raise error

    async def handler(run: tenure.Run) -> None:
        zones.append((run.zone, run.due_local.utcoffset()))
        await send()
        if error is not None:
            raise error

    async with tenure.connect(real.address) as client, triggered(client, name, handler, zone="Asia/Tokyo", **options):
        assert (await outcome(client, name)).state == state
    tenure.Agent("shop").job(name, zone="Asia/Tokyo", **options, **JOB)(handler)
    assert (await testing.run(handler, attempts=3)).state == for_run
    assert zones == [("Asia/Tokyo", timedelta(hours=9))] * 2


# ---- caught errors and job scope -------------------------------------------------------------------------------


async def test_retry_of_a_success_makes_the_effects_not_done(client: tenure.Client, name: str) -> None:
    sent: list[str] = []

    @tenure.effect
    async def send(to: str) -> None:
        if to == "ann" and not sent:
            raise tenure.NotDone("mailbox full")
        sent.append(to)

    @client.job(name)
    async def handler(run: tenure.Run) -> None:
        for to in ("ann", "bob"):
            with suppress(tenure.NotDone):
                await send(to)

    await client.apply_job(name, **JOB, attempts_max=1)
    async with working(client):
        await client.trigger_job(name)
        first = await outcome(client, name)
        assert (first.state, first.reason, first.can_retry) == ("succeeded", "effects_not_done: 1", True)
        await client.retry_job(first)
        last = await outcome(client, name)
    assert (last.state, last.reason, last.can_retry, sent) == ("succeeded", "", False, ["bob", "ann"])


@pytest.mark.parametrize("has_lookup", [False, True])
async def test_job_scope_spans_occurrences(client: tenure.Client, name: str, has_lookup: bool) -> None:
    paid: list[str] = []
    seen: list[str] = []
    options: Any = {"in_doubt": lambda invoice: "found"} if has_lookup else {}

    @tenure.effect(key="invoice", scope="job", **options)
    async def pay(invoice: str) -> str:
        paid.append(invoice)
        if invoice == "b":
            raise TimeoutError
        return invoice

    @client.job(name)
    async def handler(run: tenure.Run) -> None:
        for invoice in "abc":
            try:
                seen.append(await pay(invoice))
            except tenure.RecordInProgress as error:
                seen.append(error.facts["cause"])

    await client.apply_job(name, **JOB, attempts_max=1)
    async with working(client):
        for state in ("failed" if has_lookup else "unknown", "succeeded"):
            await client.trigger_job(name)
            assert (await outcome(client, name)).state == state
    assert (paid, seen) == (["a", "b", "c"], ["a", "a", "found" if has_lookup else "doubt", "c"])
