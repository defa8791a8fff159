"""The client against a double: what it does when the sidecar is slow, silent, forgetful, or gone for a moment."""

from __future__ import annotations

import asyncio
import gc
import random
import socket
import weakref
from contextlib import suppress
from pathlib import Path

import grpc
import pytest
import tenure
from tenure._api.client import state_of
from tenure._base.socket_id import read_socket_id
from tenure._session.connection import addresses, connection
from tenure._session.connection.addresses import parse_addresses
from tenure._session.connection.stream import Stream
from tenure.v1 import dedup_pb2, session_pb2

from tests.client.double import Double, Held, double, refusal
from tests.client.timed import Clock, connected, passes
from tests.support.forwarder import forwarding
from tests.support.waiting import eventually


async def connect(server: Double, **options: object) -> tenure.Client:
    return await tenure.connect(server.address, **options)  # type: ignore[arg-type]


async def test_lease_is_valid_until_released(server: Double) -> None:
    async with tenure.connect(server.address, agent="a") as client:
        async with client.lease("job") as lease:
            assert lease.valid
            assert lease.token == server.leases["job"].token
            assert 0 < lease.remaining() <= 15
            assert await client.check("job", lease.token)
        assert not lease.valid
        assert lease.lost is None
        assert "job" not in server.leases
    assert server.closed_sessions == ["s1"]


async def test_released_lease_is_freed_without_garbage_collector(server: Double) -> None:
    """Its work was a seventh of what a lock cost."""
    async with tenure.connect(server.address) as client:
        gc.disable()
        try:
            lease = await client.acquire("job")
            await lease.release()
            gone = weakref.ref(lease)
            del lease
            await eventually(lambda: gone() is None, what="the lease is gone")
        finally:
            gc.enable()


async def test_concurrent_operations_are_batched(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        server.received.clear()
        await asyncio.gather(*(client.check("job", n + 1) for n in range(100)))
        assert len(server.operations("check_lease")) == 100
        # Another thread sends, and may begin before the last has asked.
        assert len([m for m in server.received if m.operations]) <= 20


async def test_lost_response_is_retried_with_same_id(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        server.drop_answers = True
        acquiring = asyncio.create_task(client.acquire("job"))
        held = await server.until_held("job")
        server.drop_answers = False
        server.break_streams()
        lease = await acquiring
        assert lease.token == held.token
        first, second = server.operations("acquire_lease")
        assert first.id == second.id
        assert len(server.attaches) == 2
        assert server.attaches[1].session_id == "s1"
        assert lease.valid


async def test_client_acknowledges_received_results(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        for n in range(3):
            await client.check("job", n + 1)
        await client.check("job", 3)
        assert server.received[-1].acknowledged_id == 3


async def test_session_and_token_survive_sidecar_restart(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        lost: list[tenure.Lease] = []
        async with client.lease("job") as lease:
            lease.on_lost(lost.append)
            token = lease.token
            await server.stop()
            await eventually(lambda: lease.in_jeopardy)
            assert lease.valid
            assert lease.remaining() > 5  # a process that is gone has cut nothing
            await server.start()
            await eventually(lambda: not lease.in_jeopardy)
            assert await lease.check()
            assert lease.token == token
        assert not lost


async def test_client_reconnects_quickly_after_long_outage(server: Double, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rules out that the client needs minutes to come back after its sidecar.

    The pause between two tries does not grow with their number. It is a hundredth here.
    """
    longest_ms = dict(addresses.CHANNEL_OPTIONS)["grpc.max_reconnect_backoff_ms"]
    assert connection.BACKOFF_MAX <= 1 and int(longest_ms) <= 1_000
    monkeypatch.setattr(connection, "BACKOFF_MAX", connection.BACKOFF_MAX / 100)
    async with tenure.connect(server.address, ttl_ms=120_000) as client:
        lease = await client.acquire("job")
        await server.stop()
        await eventually(lambda: client._connection._dials > 50)
        await server.start()
        assert await lease.check()
        assert lease.valid


async def test_stream_generation_increases_with_every_attach(server: Double) -> None:
    """Also those that attached nothing: a late attach of one that was given up must be smaller than its successor's."""
    async with tenure.connect(server.address) as client:
        await client.acquire("job")
        server.break_streams()
        await eventually(lambda: len(server.attaches) >= 2)
        server.expire(client.session_id)
        await eventually(lambda: server.attaches[-1].HasField("open") and len(server.attaches) >= 3)
        first, second = server.attaches[:2]
        assert (first.generation, second.generation) == (1, 2)
        assert server.attaches[-1].generation == 1  # of another session


async def test_broken_stream_shortens_validity_to_grace_period(server: Double) -> None:
    async with tenure.connect(server.address, disconnect_grace_ms=700) as client:
        lease = await client.acquire("job")
        before = lease.remaining()
        server.mute = True
        server.break_streams()
        await eventually(lambda: lease.remaining() < 1)
        assert before > 1
        await eventually(lambda: not lease.valid)
        assert lease.lost is not None


async def test_a_broken_stream_keeps_the_ttl_if_the_sidecar_has_guaranteed_it(server: Double) -> None:
    server.disconnect_rule = session_pb2.DISCONNECT_RULE_TTL
    async with forwarding(server.address) as forwarder:
        async with tenure.connect(forwarder.address, ttl_ms=600_000, disconnect_grace_ms=0) as client:
            lease = await client.acquire("job")
            forwarder.die()
            await eventually(lambda: client._connection.session.jeopardy)
            assert lease.valid and lease.remaining() > 60
        assert server.attaches[0].socket_id == ""


async def test_attach_sends_socket_id_and_keepalive_follows_reconnect(server: Double) -> None:
    async with connected(server, Clock(), ttl_ms=600_000, disconnect_grace_ms=60_000):
        assert server.attaches[0].socket_id == read_socket_id(server.address.removeprefix("unix:"))
        server.received.clear()
        server.break_streams()
        await eventually(lambda: any(each.HasField("keep_alive") for each in server.received))


@pytest.mark.gate
async def test_a_silent_sidecar_makes_the_handle_invalid_in_time(server: Double) -> None:
    """Rules out that renewals hang, and the holder works on. It accepts bytes and never answers."""
    ended_at: list[float] = []
    async with tenure.connect(server.address, ttl_ms=1_500, cancel_margin_ms=300) as client:
        lost: list[tenure.Lease] = []
        jeopardy: list[tenure.Lease] = []
        with pytest.raises(tenure.LeaseLost):
            async with client.lease("job") as lease:
                lease.on_lost(lost.append)
                lease.on_jeopardy(jeopardy.append)
                server.mute = True
                last = lease.safe_until
                try:
                    await asyncio.Event().wait()
                finally:
                    ended_at.append(tenure.now())
                    last = lease.safe_until
        assert ended_at[0] < last  # the body had ended before the lease could be lost
        await eventually(lambda: not lease.valid)
        assert len(jeopardy) == 1
        await eventually(lambda: client.session_id != "s1")
        assert len(lost) <= 1
        server.mute = False
        # The old session is ended in the cluster too, so that nothing stays held by nobody.
        await eventually(lambda: "s1" in server.closed_sessions)
        async with client.lease("job") as again:
            assert again.token > lease.token
            assert not lease.valid


async def test_lease_expires_without_waiting_for_a_tick(server: Double) -> None:
    clock = Clock()
    async with connected(server, clock) as client:
        lease = await client.acquire("job")
        clock.now = lease.safe_until
        assert (lease.valid, lease.remaining()) == (False, 0.0)
        assert isinstance(lease.lost, tenure.LeaseLost)


async def test_on_lost_is_called_once_and_the_handle_stays_invalid(server: Double) -> None:
    """Rules out that the holder is not notified of its loss."""
    async with tenure.connect(server.address) as client:
        lost: list[tenure.Lease] = []
        lease = await client.acquire("job")
        lease.on_lost(lost.append)
        del server.leases["job"]
        push = session_pb2.Push(
            lease_lost=session_pb2.LeaseLost(name="job", token=lease.token, cause="operator", current_token=99)
        )
        server.push(push)
        server.push(push)
        await eventually(lambda: lost)
        again = await client.acquire("job")
        assert again.token > lease.token
        assert again.valid
        assert not lease.valid
        assert lease.lost is not None
        assert lease.lost.cause == "operator"
        assert lease.lost.current_token == 99
        await lease.release()  # harmless
        assert again.valid
        assert lost == [lease]


async def test_a_lease_lost_while_disconnected_is_noticed_at_the_resume(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        lease = await client.acquire("job")
        server.leases["job"].token += 1
        server.leases["job"].session_id = "another"
        server.break_streams()
        await eventually(lambda: lease.lost is not None)


async def test_lost_session_is_reported_once_and_replaced(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        lost: list[tenure.Lease] = []
        sessions: list[str] = []
        client.on_session_lost(sessions.append)
        one = await client.acquire("one")
        two = await client.acquire("two")
        one.on_lost(lost.append)
        two.on_lost(lost.append)
        server.expire("s1")
        await eventually(lambda: len(lost) == 2)
        assert not one.valid
        async with client.lease("one") as lease:
            assert (client.session_id, sessions) == ("s2", ["s1"])
            assert lease.token > two.token
        assert len(lost) == 2


async def test_lease_loss_cancels_block_and_raises_after_cleanup(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        cleaned = False
        with pytest.raises(tenure.LeaseLost) as caught:
            async with client.lease("job") as lease:
                lost = session_pb2.LeaseLost(name="job", token=lease.token, cause="transferred", current_token=7)
                server.push(session_pb2.Push(lease_lost=lost))
                try:
                    await asyncio.Event().wait()
                finally:
                    await asyncio.sleep(0)
                    cleaned = True
        assert cleaned
        assert caught.value.cause == "transferred"
        task = asyncio.current_task()
        assert task is not None
        assert task.cancelling() == 0


async def test_external_cancellation_propagates_and_releases_lease(server: Double) -> None:
    async with tenure.connect(server.address) as client:

        async def body() -> None:
            async with client.lease("job"):
                await asyncio.Event().wait()

        task = asyncio.create_task(body())
        await server.until_held("job")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await eventually(lambda: "job" not in server.leases)


async def test_timeout_around_lease_block_stays_a_timeout(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05), client.lease("job"):
                await asyncio.Event().wait()
        await eventually(lambda: "job" not in server.leases)


async def test_lease_lost_error_names_the_outer_lease(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        with pytest.raises(tenure.LeaseLost) as caught:
            async with client.lease("outer") as outer, client.lease("inner"):
                lost = session_pb2.LeaseLost(name="outer", token=outer.token, cause="operator")
                server.push(session_pb2.Push(lease_lost=lost))
                await asyncio.Event().wait()
        assert caught.value.name == "outer"
        await eventually(lambda: "inner" not in server.leases)


async def test_block_error_is_kept_when_lease_is_also_lost(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        with pytest.raises(ZeroDivisionError) as caught:
            async with client.lease("job") as lease:
                lost = session_pb2.LeaseLost(name="job", token=lease.token, cause="operator")
                server.push(session_pb2.Push(lease_lost=lost))
                try:
                    await asyncio.Event().wait()
                finally:
                    _ = 1 // 0
        assert "is lost: operator" in caught.value.__notes__[0]


@pytest.mark.gate
async def test_lease_is_released_only_after_block_exits(server: Double) -> None:
    """Rules out that the lease is given up while the work still runs.

    However long the body takes to stop, its lease is renewed until it has.
    """
    clock = Clock()
    async with connected(server, clock) as client:
        begun = asyncio.Event()
        stop = asyncio.Event()

        async def body() -> None:
            async with client.lease("job") as lease:
                begun.set()
                try:
                    await asyncio.Event().wait()
                finally:
                    await stop.wait()
                    assert lease.valid

        task = asyncio.create_task(body())
        await begun.wait()
        task.cancel()
        await passes(client, server, clock, 60)  # four times the ttl
        assert "job" in server.leases
        stop.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert "job" not in server.leases


async def test_close_waits_for_lease_blocks(server: Double) -> None:
    client = await connect(server)
    begun = asyncio.Event()
    stop = asyncio.Event()

    async def body() -> None:
        async with client.lease("job"):
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                await stop.wait()

    task = asyncio.create_task(body())
    await begun.wait()
    closing = asyncio.create_task(client.close())
    await client.check("job", 1)
    assert "job" in server.leases
    stop.set()
    await closing
    with pytest.raises(tenure.LeaseLost):
        await task
    assert "job" not in server.leases


async def test_close_inside_lease_block_is_rejected(server: Double) -> None:
    async with tenure.connect(server.address) as client, client.lease("job"):
        with pytest.raises(RuntimeError, match="exit the block first"):
            await client.close()


async def test_cancelled_acquire_leaves_the_queue(server: Double) -> None:
    """Rules out that a cancelled acquire or release leaves a ghost."""
    server.last_token += 1
    server.leases["job"] = Held(server.last_token, "another")
    async with tenure.connect(server.address) as client:
        acquiring = asyncio.create_task(client.acquire("job", wait=60))
        await eventually(lambda: server.waiting.get("job"))
        acquiring.cancel()
        with pytest.raises(asyncio.CancelledError):
            await acquiring
        await eventually(lambda: not server.waiting["job"])


async def test_acquire_cancelled_after_grant_releases_lease(server: Double) -> None:
    """Rules out that a cancelled acquire or release leaves a ghost.

    The answer was lost, the caller gave up, and the sidecar is back only then.
    """
    async with tenure.connect(server.address) as client:
        server.drop_answers = True
        acquiring = asyncio.create_task(client.acquire("job"))
        await server.until_held("job")
        acquiring.cancel()
        with pytest.raises(asyncio.CancelledError):
            await acquiring
        server.drop_answers = False
        server.break_streams()
        await eventually(lambda: "job" not in server.leases)


async def test_cancelling_begin_releases_idempotency_key(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        server.drop_answers = True
        beginning = asyncio.create_task(client.begin("key"))
        await eventually(lambda: "key" in server.records)
        beginning.cancel()
        with pytest.raises(asyncio.CancelledError):
            await beginning
        server.drop_answers = False
        server.break_streams()
        await eventually(lambda: server.records["key"].state == 5)


async def test_cancelled_release_still_completes(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        lease = await client.acquire("job")
        server.drop_answers = True
        releasing = asyncio.create_task(lease.release())
        await eventually(lambda: "job" not in server.leases)
        releasing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await releasing
        assert not lease.valid
        assert lease.token == 1
        server.drop_answers = False
        server.break_streams()
        await lease.release()
        await lease.release()


@pytest.mark.gate
async def test_random_cancellations_leave_nothing_behind(server: Double) -> None:
    """Rules out that a cancelled acquire or release leaves a ghost."""
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    async with tenure.connect(server.address) as one, tenure.connect(server.address) as two:

        async def worker(client: tenure.Client) -> None:
            async with client.lease(rng.choice("abc"), wait=rng.choice([0, 5])):
                await asyncio.sleep(rng.random() / 200)

        tasks = [asyncio.create_task(worker(rng.choice([one, two]))) for _ in range(300)]
        for task in rng.sample(tasks, 250):
            await asyncio.sleep(rng.random() / 500)
            task.cancel()
            if rng.random() < 0.03:
                server.break_streams()
        await asyncio.gather(*tasks, return_exceptions=True)
        await eventually(lambda: not server.leases, what=f"leases free, seed {seed}")
        assert not any(server.waiting.values()), seed
        assert not state_of(one).leases._queue._waiting
        assert not state_of(two).leases._queue._waiting


async def test_only_one_task_per_client_holds_a_lease(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        first = await client.acquire("job")
        with pytest.raises(tenure.LeaseHeld) as caught:
            await client.acquire("job")
        assert caught.value.token == first.token
        waiting = asyncio.create_task(client.acquire("job", wait=10))
        await client.check("job", 1)
        assert not waiting.done()
        await first.release()
        second = await waiting
        assert second.token > first.token


@pytest.mark.gate
async def test_many_acquires_and_releases_leave_no_renewal_behind(server: Double) -> None:
    """Rules out that the renewal outlives the release."""
    rng = random.Random(7)
    async with tenure.connect(server.address) as client:
        for _ in range(200):
            lease = await client.acquire("job")
            if rng.random() < 0.1:
                await asyncio.sleep(rng.random() / 200)
            await lease.release()
        assert "job" not in server.leases
        assert not client._connection.session.leases
        assert len(client._connection._background) <= 2


async def test_lease_held_error_names_the_holder(server: Double) -> None:
    async with tenure.connect(server.address) as one, tenure.connect(server.address) as two:
        lease = await one.acquire("job")
        with pytest.raises(tenure.LeaseHeld) as caught:
            await two.acquire("job")
        assert caught.value.holder == one.session_id
        assert caught.value.token == lease.token
        assert caught.value.retry_delay == 0.5


async def test_definite_rejection_is_retried_after_its_delay(server: Double) -> None:
    times: list[float] = []

    def shed(operation: session_pb2.Operation) -> object:
        times.append(tenure.now())
        if len(times) < 3:
            return refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", retry_delay_ms=100)
        return None

    async with tenure.connect(server.address) as client:
        server.refuse = shed  # type: ignore[assignment]
        await client.acquire("job")
        assert times[1] - times[0] >= 0.1
        assert times[2] - times[1] >= 0.1
        assert len({operation.id for operation in server.operations("acquire_lease")}) == 3


async def test_indefinite_result_is_retried_with_same_id(server: Double) -> None:
    answers = 0

    def unsure(operation: session_pb2.Operation) -> object:
        nonlocal answers
        answers += 1
        if answers < 3:
            return refusal(grpc.StatusCode.UNAVAILABLE, "LEADER_CHANGED", definite=False)
        return None

    async with tenure.connect(server.address) as client:
        server.refuse = unsure  # type: ignore[assignment]
        await client.acquire("job")
        assert len({operation.id for operation in server.operations("acquire_lease")}) == 1


async def test_an_attach_with_an_unknown_outcome_reports_the_sidecars_reason(server, monkeypatch):
    async def attach(*_):
        raise tenure.OperationTimeout("this relay cannot reach a voter", reason="OUTCOME_UNKNOWN")

    monkeypatch.setattr(Stream, "_attach", attach)
    with pytest.raises(tenure.ConnectError, match="did not attach the session: this relay cannot reach a voter"):
        await Stream.dial(parse_addresses(server.address)[0], None, session_pb2.Attach(), None, Clock(), False)


async def test_retry_after_session_loss_is_indefinite(server: Double) -> None:
    """The record was completed, the answer was lost, and then the session ended: nobody knows any more."""
    async with tenure.connect(server.address) as client:
        attempt = await client.begin("charge", 7)
        assert isinstance(attempt, tenure.Attempt)
        server.drop_answers = True
        completing = asyncio.create_task(attempt.complete(b"paid"))
        await eventually(lambda: server.records["charge"].state == dedup_pb2.RECORD_STATE_COMPLETED)
        server.refuse = lambda operation: refusal(grpc.StatusCode.NOT_FOUND, "SESSION_NOT_FOUND")
        server.sessions["s1"].answers.clear()
        server.drop_answers = False
        server.break_streams()
        with pytest.raises(tenure.Indefinite):
            await completing


async def test_operation_keeps_its_id_when_retry_of_lost_call_is_rejected(server: Double) -> None:
    """The first try was done, and the repeat meets a node without a leader. Asked under a new id, the client would hear
    that its own attempt is somebody else's."""
    out_of_reach: dict[int, session_pb2.OperationResult] = {}

    def leaderless(operation: session_pb2.Operation) -> object:
        if not out_of_reach:
            return None
        server.sessions["s1"].answers.update(out_of_reach)
        out_of_reach.clear()
        return refusal(grpc.StatusCode.UNAVAILABLE, "NO_LEADER")

    async with tenure.connect(server.address) as client:
        server.refuse = leaderless  # type: ignore[assignment]
        server.drop_answers = True
        beginning = asyncio.create_task(client.begin("key"))
        await eventually(lambda: "key" in server.records)
        answers = server.sessions["s1"].answers
        out_of_reach.update(answers)
        answers.clear()
        server.drop_answers = False
        server.break_streams()
        assert isinstance(await beginning, tenure.Attempt)


async def test_write_rejected_after_indefinite_try_stays_indefinite(server: Double) -> None:
    answers = iter((False, True))

    def unsure(operation: session_pb2.Operation) -> object:
        definite = next(answers, True)
        return refusal(grpc.StatusCode.UNAVAILABLE, "NO_LEADER", definite=definite, retry_delay_ms=500 * definite)

    async with tenure.connect(server.address) as client:
        server.refuse = unsure  # type: ignore[assignment]
        with pytest.raises(tenure.Indefinite, match="may have happened"):
            await client.acquire("job", timeout=0.4)
        server.refuse = lambda operation: None


async def test_timeout_is_indefinite_for_write_unavailable_for_read(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        lease = await client.acquire("job")
        server.mute = True
        with pytest.raises(tenure.OperationTimeout) as caught:
            await client.acquire("other", timeout=0.1)
        assert isinstance(caught.value, tenure.Indefinite)
        with pytest.raises(tenure.Unavailable):
            await client.check("job", lease.token, timeout=0.1)
        server.mute = False


async def test_unsent_operation_fails_definitely(server: Double) -> None:
    async with tenure.connect(server.address) as client:
        await server.stop()
        await eventually(lambda: not client.node_id)
        with pytest.raises(tenure.Unavailable) as caught:
            async with client.lease("job", timeout=0.2):
                pytest.fail("a body without its lease")
        assert isinstance(caught.value, tenure.Definite)
        assert not client._connection.session.in_flight
        await server.start()
        await client.acquire("job")


@pytest.mark.gate
async def test_the_number_of_unanswered_operations_is_bounded(server: Double) -> None:
    async with tenure.connect(server.address, in_flight_max=5) as client:
        server.mute = True
        results = await asyncio.gather(
            *(client.check("job", n, timeout=0.3) for n in range(10)), return_exceptions=True
        )
        assert all(isinstance(result, tenure.TenureError) for result in results)
        assert sum(isinstance(result, tenure.Overloaded) for result in results) == 5
        server.mute = False


@pytest.mark.gate
async def test_client_fails_over_to_second_address_when_first_is_silent(folder: Path, server: Double) -> None:
    (folder / "b").mkdir()
    async with double(folder / "b") as other:
        other.sessions = server.sessions
        other.leases = server.leases
        async with tenure.connect([server.address, other.address], ttl_ms=3_000) as client:
            lease = await client.acquire("job")
            first = client._connection._stream
            server.mute = True
            await eventually(lambda: other.attaches and not lease.in_jeopardy, timeout_s=4.0)
            assert first is not None
            assert first._superseded
            assert lease.valid
            assert other.attaches[0].session_id == "s1"
            await other.until_held("job")
            await lease.release()


async def test_transfer_gives_receiver_a_higher_token(server: Double) -> None:
    async with tenure.connect(server.address) as one, tenure.connect(server.address) as two:
        got: list[tenure.Lease] = []
        two.on_granted(got.append)
        lease = await one.acquire("job")
        lost: list[tenure.Lease] = []
        lease.on_lost(lost.append)
        token = await lease.transfer(two.session_id)
        assert not lease.valid
        granted = session_pb2.LeaseGranted(name="job", token=token)
        server.sessions[two.session_id].stream.outbox.put_nowait(  # type: ignore[union-attr]
            session_pb2.ConnectResponse(pushes=[session_pb2.Push(granted=granted)])
        )
        await eventually(lambda: got)
        assert got[0].token == token > lease.token
        assert got[0].valid
        assert not lost


async def test_unclaimed_transferred_lease_is_released(server: Double) -> None:
    async with tenure.connect(server.address) as one, tenure.connect(server.address) as two:
        lease = await one.acquire("job")
        token = await lease.transfer(two.session_id)
        granted = session_pb2.LeaseGranted(name="job", token=token)
        server.push(session_pb2.Push(granted=granted))
        await eventually(lambda: "job" not in server.leases)


async def test_missing_socket_error_advises_tenure_serve(folder: Path) -> None:
    with pytest.raises(tenure.ConnectError) as caught:
        await tenure.connect(f"unix:{folder}/none.sock", connect_timeout=0.2)
    assert "there is no such socket" in str(caught.value)
    assert "tenure serve" in str(caught.value)


async def test_dead_socket_reports_nothing_listening(server: Double, folder: Path) -> None:
    dead = socket.socket(socket.AF_UNIX)
    dead.bind(f"{folder}/dead.sock")
    dead.close()
    with pytest.raises(tenure.ConnectError, match="nothing is listening"):
        await tenure.connect(f"unix:{folder}/dead.sock", connect_timeout=0.2)


async def test_non_grpc_socket_raises_connect_error(folder: Path) -> None:
    def answer_with_garbage():
        accepted, _ = other.accept()
        with accepted, suppress(OSError):
            accepted.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    # An asyncio server would leak a connection that it accepts just before it closes.
    loop = asyncio.get_running_loop()
    with socket.create_server(f"{folder}/garbage.sock", family=socket.AF_UNIX) as other:
        loop.add_reader(other, answer_with_garbage)
        try:
            with pytest.raises(tenure.ConnectError):
                await tenure.connect(f"unix:{folder}/garbage.sock", connect_timeout=0.5)
        finally:
            loop.remove_reader(other)


async def test_unanswered_attach_raises_no_answer(server: Double) -> None:
    server.mute = True
    with pytest.raises(tenure.ConnectError) as raised:
        await Stream.dial(parse_addresses(server.address)[0], None, session_pb2.Attach(), 0.3, tenure.now, False)
    assert raised.value.reason == "NO_ANSWER"


async def test_connect_waits_for_slow_sidecar_start(folder: Path) -> None:
    server = Double(folder / "late.sock")
    connecting = asyncio.ensure_future(_await(tenure.connect(server.address)))
    await asyncio.sleep(0)
    await server.start()
    client = await connecting
    await client.close()
    await server.stop()


async def test_session_ttl_starts_at_the_attach_attempt_that_succeeded(server: Double) -> None:
    """As when the cluster has no leader yet: its ttl counts from the try that was answered, not from the first."""
    server.mute = True
    connecting = asyncio.ensure_future(_await(tenure.connect(server.address, ttl_ms=600)))
    await eventually(lambda: len(server.attaches) == 1)
    server.mute = False
    client = await connecting  # by the second try: the first is given up after a second, which is more than the ttl
    assert len(server.attaches) == 2
    assert server.attaches[0].open.request_id == server.attaches[1].open.request_id
    async with client.lease("job"):
        assert client.session_id == "s1"
    assert not server.closed_sessions
    await client.close()


async def _await(connecting: object) -> tenure.Client:
    return await connecting  # type: ignore[misc,no-any-return]


async def test_close_leaves_no_task_behind(server: Double) -> None:
    before = asyncio.all_tasks()
    async with tenure.connect(server.address) as client:
        await client.acquire("job")
        watch = asyncio.ensure_future(anext(client.watch()))
        await asyncio.sleep(0)
        watch.cancel()
        await asyncio.wait({watch})
    await eventually(lambda: not {t for t in asyncio.all_tasks() - before if "tenure" in str(t.get_coro())})
    with pytest.raises(tenure.ClientClosed):
        await client.acquire("job")
    await client.close()
