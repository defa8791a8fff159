"""Idempotency keys and idempotent functions against a real sidecar."""

from __future__ import annotations

import asyncio
import math
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
import tenure

from tests.client.sidecar_helpers import LONG, line, start_program
from tests.support.sidecars import Process

pytestmark = pytest.mark.process


async def test_completed_record_is_replayed(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        attempt = await client.begin("key", {"a": 1, "b": [2, 3]})
        assert isinstance(attempt, tenure.Attempt)
        assert attempt.number == 1
        running = await client.begin("key", {"b": [2, 3], "a": 1})
        assert isinstance(running, tenure.InProgress)
        with pytest.raises(tenure.RecordMismatch):
            await client.begin("key", {"a": 2})
        with pytest.raises(tenure.TooLarge):
            await attempt.complete(b"x" * 900_001)
        waiting = asyncio.create_task(client.begin("key", {"a": 1, "b": [2, 3]}, wait=10))
        await attempt.complete(b"done")
        await attempt.complete(b"done")
        with pytest.raises(tenure.RecordMismatch):
            await attempt.complete(b"other")
        replayed = await waiting
        assert isinstance(replayed, tenure.Completed)
        assert replayed.result == b"done"
        record = await client.get_record("key")
        assert record.state is tenure.RecordState.COMPLETED


async def test_only_retryable_failure_allows_another_attempt(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        attempt = await client.begin("key")
        assert isinstance(attempt, tenure.Attempt)
        await attempt.fail("not now", retryable=True)
        second = await client.begin("key")
        assert isinstance(second, tenure.Attempt)
        assert second.number == 2
        with pytest.raises(tenure.AttemptStale):
            await attempt.complete(b"late")
        await second.fail("never", retryable=False)
        failed = await client.begin("key")
        assert isinstance(failed, tenure.Failed)
        assert failed.error == "never"


async def test_fence_rejects_completion_with_stale_token(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:
        lease = await client.acquire("job")
        attempt = await client.begin("key", fence=lease)
        assert isinstance(attempt, tenure.Attempt)
        await lease.release()
        with pytest.raises(tenure.StaleToken):
            await attempt.complete(b"late")


@pytest.mark.parametrize("policy", ["retry", "unknown"])
async def test_killed_owner_triggers_owner_loss_policy(sidecar: Process, policy: str) -> None:
    process = await start_program("begin", sidecar.address, "key", policy)
    assert await line(process) == "begun"
    process.kill()
    await process.wait()
    async with tenure.connect(sidecar.address) as client:
        begun = await client.begin("key", on_owner_loss="unknown" if policy == "unknown" else "retry", wait=20)
        if policy == "retry":
            assert isinstance(begun, tenure.Attempt)
            assert begun.number == 2
        else:
            assert isinstance(begun, tenure.UnknownOutcome)


async def test_an_idempotent_function_takes_effect_once(sidecar: Process) -> None:
    effects: list[str] = []
    async with tenure.connect(sidecar.address) as one, tenure.connect(sidecar.address) as two:

        def make(client: tenure.Client, wait: float) -> object:
            @client.idempotent(key=lambda order: f"charge/{order['id']}", wait=wait)
            async def charge(order: dict[str, object]) -> dict[str, object]:
                effects.append(str(order["id"]))
                order["id"] = "changed by the function"
                await asyncio.sleep(0)
                return {"charged": (1, 2)}

            return charge

        charges = [make(one, 10), make(two, 10)]
        results = await asyncio.gather(*(charges[n % 2]({"id": "7"}) for n in range(20)))  # type: ignore[operator]
        assert effects == ["7"]
        assert all(result == {"charged": [1, 2]} for result in results)


async def test_function_reruns_unless_its_failure_is_permanent(
    sidecar: Process,
) -> None:
    calls = 0
    async with tenure.connect(sidecar.address) as client:

        @client.idempotent(key=lambda n: f"k{n}", final_errors=(ValueError,), on_owner_loss="retry")
        async def work(n: int) -> int:
            nonlocal calls
            calls += 1
            if n == 1 and calls == 1:
                raise OSError("try again")
            if n == 2:
                raise ValueError("never")
            return n

        with pytest.raises(OSError, match="try again"):
            await work(1)
        assert await work(1) == 1
        assert await work(1) == 1
        assert calls == 2
        with pytest.raises(ValueError, match="never"):
            await work(2)
        with pytest.raises(tenure.RecordFailed, match="ValueError: never"):
            await work(2)
        assert calls == 3


async def test_unstorable_result_does_not_rerun_function(sidecar: Process) -> None:
    calls = 0
    async with tenure.connect(sidecar.address) as client:

        @client.idempotent(key=lambda: "key")
        async def work() -> object:
            nonlocal calls
            calls += 1
            return object()

        assert type(await work()) is object
        with pytest.raises(tenure.TenureError, match="its result cannot be stored"):
            await work()
        assert calls == 1


async def test_cancelled_sync_function_still_records_its_result(sidecar: Process) -> None:
    started = threading.Event()
    go = threading.Event()
    async with tenure.connect(sidecar.address) as client:

        @client.idempotent(key=lambda: "key")
        def work() -> str:
            started.set()
            go.wait(20)
            return "done"

        task = asyncio.create_task(_as_coroutine(work()))
        await asyncio.to_thread(started.wait)
        task.cancel()
        go.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await work() == "done"
        assert (await client.get_record("key")).attempt == 1


async def _as_coroutine(awaitable: object) -> object:
    return await awaitable  # type: ignore[misc]


async def test_a_timeout_around_an_idempotent_function_stays_a_timeout(sidecar: Process) -> None:
    async with tenure.connect(sidecar.address) as client:

        @client.idempotent(key=lambda: "key", on_owner_loss="unknown")
        async def work() -> None:
            await asyncio.Event().wait()

        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await work()
        # It was stopped in the middle of what must not be done twice.
        with pytest.raises(tenure.RecordUnknown, match="may have taken effect") as raised:
            await work()
        assert not isinstance(raised.value, tenure.RecordFailed)


@dataclass
class Receipt:
    order: int
    at: datetime


@pytest.mark.parametrize("value", ["word " * 14_000, "word " * 170_000, {"half": "\ud83d"}, None])
async def test_result_is_stored_and_replayed(client: tenure.Client, value: object) -> None:
    calls = 0

    @client.idempotent(key=lambda: f"answer/{len(repr(value))}")
    async def answer() -> object:
        nonlocal calls
        calls += 1
        return value

    assert [await answer(), await answer(), calls] == [value, value, 1]


@pytest.mark.parametrize(
    ("value", "why"),
    [(LONG, "1000002 bytes, more than 900000"), (object(), "keeps its state outside"), (iter(()), "iterator")],
)
async def test_unstorable_result_reaches_first_caller_only(client: tenure.Client, value: object, why: str) -> None:
    calls = 0

    key = f"lost/{why}"

    @client.idempotent(key=lambda: key, payload=dict, on_owner_loss="unknown")
    async def answer() -> object:
        nonlocal calls
        calls += 1
        return value

    assert await answer() is value
    with pytest.raises(tenure.ResultNotKept, match="it was done, but its result cannot be stored") as told:
        await answer()
    assert why in told.value.message
    record = await client.get_record(key)
    assert (calls, record.state, record.error) == (1, tenure.RecordState.COMPLETED, told.value.message)


@pytest.mark.parametrize("value", [{1, 2}, math.inf, b"\xff", Receipt(1, datetime(2026, 1, 1, tzinfo=UTC))], ids=repr)
async def test_idempotent_stores_same_types_as_step(client: tenure.Client, value: object) -> None:
    results = [value, None]
    answer = client.idempotent(key=lambda: f"typed/{value!r}")(lambda: results.pop(0))
    assert [await answer(), await answer()] == [value, value]


async def test_idempotent_prefers_json_for_older_clients(client: tenure.Client) -> None:
    await client.idempotent(key=lambda: "pair")(lambda: (1, 2))()
    assert (await client.get_record("pair")).result == b"[1,2]"


async def test_replayed_result_has_the_annotated_type(client: tenure.Client) -> None:
    @client.idempotent(key=lambda order: f"charge/{order}")
    def charge(order: int) -> Receipt:
        return Receipt(order, datetime(2026, 1, 1, tzinfo=UTC))

    assert await charge(1) == await charge(1) == Receipt(1, datetime(2026, 1, 1, tzinfo=UTC))


@pytest.mark.parametrize(
    ("said", "value"),
    [
        (tuple[str, int], ("a", 1)),
        (list[tuple[str, ...]], [("a", "b"), ()]),
        (dict[int, tuple[float, float]] | None, {7: (0.5, 1.0)}),
        (dict[int, int], {"not what it says": 1}),
    ],
)
async def test_non_json_result_is_replayed(client: tenure.Client, said: object, value: object) -> None:
    async def scores() -> object:
        return value

    scores.__annotations__["return"] = said
    once = client.idempotent(key=lambda: f"scores/{said}")(scores)
    assert [await once(), await once()] == [value, value]


class Context:
    """A context like those that frameworks pass to tools."""


async def test_uncomparable_parameters_are_rejected_at_the_first_call(
    client: tenure.Client,
) -> None:
    def refund(ctx: Context, order: int) -> None: ...

    with pytest.raises(TypeError, match=r"refund \(7\) was not called.* ctx \(Context\).*pass payload="):
        await client.idempotent(key=lambda ctx, order: str(order))(refund)(Context(), 7)
    await client.idempotent(key=lambda ctx, order: str(order), payload=lambda ctx, order: order)(refund)(Context(), 7)

    @tenure.resource
    class Shop:
        @client.idempotent(key=lambda self, receipt: f"mail/{receipt.order}")
        async def mail(self, receipt: Receipt) -> int:
            return receipt.order

    receipt = Receipt(7, datetime(2026, 1, 1, tzinfo=UTC))
    assert await Shop().mail(receipt) == await Shop().mail(receipt) == 7
    with pytest.raises(tenure.RecordMismatch):
        await Shop().mail(Receipt(7, datetime(2026, 1, 2, tzinfo=UTC)))


async def test_key_retention_defaults_to_30_days_and_is_configurable(client: tenure.Client) -> None:
    for key, retention, days in (("usual", None, 30), ("said", timedelta(days=3), 3), ("ever", math.inf, 90)):
        attempt = await client.begin(key, retention_ms=retention)  # type: ignore[arg-type]
        assert isinstance(attempt, tenure.Attempt)
        await attempt.complete()
        record = await client.get_record(key)
        assert record.expires_ms - record.ended_ms == days * 86_400_000
