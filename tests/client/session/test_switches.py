"""A client's switch state, its staleness, and its effect on guarded blocks and leases."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc
import pytest
import tenure
from tenure._session.connection.switch_cache import Switches
from tenure._session.switches import switch_info
from tenure.v1 import session_pb2, switch_pb2

from tests.client.double import Double, refusal
from tests.client.timed import Clock, connected, passes, settle
from tests.support.waiting import eventually

PAUSE = switch_pb2.SWITCH_MODE_PAUSE
DRAIN = switch_pb2.SWITCH_MODE_DRAIN
KILL = switch_pb2.SWITCH_MODE_KILL


# ---- setting one -----------------------------------------------------------------------------------------------


async def test_lost_set_switch_response_is_retried_and_indefinite(server: Double) -> None:
    async with connected(server) as client:
        server.drop_answers = True
        with pytest.raises(tenure.Indefinite, match="it may have happened"):
            await client.set_switch("kill", "drill", timeout=0.3)
        setting = asyncio.create_task(client.set_switch("kill", "drill"))
        refused = len(server.set_requests)
        await eventually(lambda: len(server.set_requests) > refused)
        server.drop_answers = False
        assert (await setting).switch_id == "k1"
        assert len(set(server.set_requests)) == 2, "one id for each switch, however often it was asked for"
        await server.stop()
        with pytest.raises(tenure.ConnectError, match=r"nothing is listening|no such socket"):
            await client.set_switch("kill", "drill", timeout=0.3)


async def test_call_in_flight_survives_address_failover(server: Double) -> None:
    async with tenure.connect(f"{server.address},{server.address}", session=False) as client:
        server.mute = True
        first = asyncio.create_task(client.set_switch("kill", "first"))
        await eventually(lambda: len(server.set_requests) == 1)
        server.drop_answers = True
        second = asyncio.create_task(client.set_switch("kill", "second"))
        await eventually(lambda: len(server.set_requests) >= 3)  # asked again, at the next address
        server.mute = False
        server.drop_answers = False
        assert [(await setting).switch_id for setting in (first, second)] == ["k1", "k1"]
        assert server.set_requests.count(server.set_requests[0]) == 1


async def test_close_during_call_raises_indefinite(server: Double) -> None:
    client = await tenure.connect(server.address, session=False)
    server.mute = True
    setting = asyncio.create_task(client.set_switch("kill", "drill"))
    await eventually(lambda: len(server.set_requests) == 1)
    await client.close()
    with pytest.raises(tenure.Indefinite, match="it may have happened"):
        await setting


# ---- states ----------------------------------------------------------------------------------------------------


def test_switch_state_has_no_truth_value() -> None:
    for state in tenure.SwitchState:
        with pytest.raises(TypeError, match="no truth value"):
            bool(state)


def test_switch_state_is_initially_unknown() -> None:
    switches = Switches(5.0, False, Clock())
    assert switches.state(None) is tenure.SwitchState.UNKNOWN
    assert isinstance(switches.forbids_starting(None), tenure.SwitchStateUnknown)
    assert isinstance(switches.forbids_continuing("digest"), tenure.SwitchStateUnknown)


async def test_strongest_applicable_switch_wins(server: Double) -> None:
    async with connected(server) as client:
        assert client.switch_state() is tenure.SwitchState.ACTIVE
        for mode, job, of_job, of_tenant in (
            (PAUSE, "digest", tenure.SwitchState.PAUSED, tenure.SwitchState.ACTIVE),
            (DRAIN, "digest", tenure.SwitchState.DRAINING, tenure.SwitchState.ACTIVE),
            (PAUSE, "", tenure.SwitchState.DRAINING, tenure.SwitchState.PAUSED),
            (KILL, "digest", tenure.SwitchState.KILLED, tenure.SwitchState.PAUSED),
        ):
            server.switch(mode, job)
            await settle(client)
            assert client.switch_state("digest") is of_job
            assert client.switch_state("default/digest") is of_job
            assert client.switch_state("digest2") is of_tenant
            assert client.switch_state() is of_tenant
        server.clear()
        await settle(client)
        assert client.switch_state("digest") is tenure.SwitchState.ACTIVE
        with pytest.raises(ValueError, match="NAME or TENANT/NAME"):
            client.switch_state("")


async def test_unknown_switch_mode_or_scope_counts_as_kill(server: Double) -> None:
    """What cannot be judged is judged as a kill."""
    async with connected(server) as client:
        for mode, scope in ((99, 2), (3, 99)):
            switch = switch_pb2.Switch(
                switch_id="k1",
                mode=switch_pb2.SwitchMode.ValueType(mode),
                scope=switch_pb2.SwitchScope.ValueType(scope),
            )
            server.push(session_pb2.Push(switches=session_pb2.SwitchesChanged(switches=[switch])))
            await settle(client)
            assert client.switch_state("digest") is tenure.SwitchState.KILLED
        assert switch_info(switch).scope == "99"


async def test_switch_set_while_disconnected_is_seen_on_reconnect(server: Double) -> None:
    async with connected(server) as client:
        await server.stop()
        server.switch(KILL)
        await server.start()
        await eventually(lambda: client.switch_state() is tenure.SwitchState.KILLED)


async def test_messages_of_superseded_stream_are_ignored(server: Double) -> None:
    """It may be older than what the new one has told."""
    async with connected(server) as client:
        link = server.sessions[client.session_id].stream
        stream = client._connection._stream
        assert link is not None
        assert stream is not None
        stream.supersede()
        server.switch(KILL)
        link.outbox.put_nowait(session_pb2.ConnectResponse())
        checking = asyncio.create_task(client.check("nothing", 1))
        await eventually(lambda: server.operations("check_lease"))
        server.break_streams()
        await checking  # answered on the next stream
        assert client.switch_state() is tenure.SwitchState.KILLED
        assert len(server.attaches) == 2


# ---- staleness -------------------------------------------------------------------------------------------------


async def test_switch_state_age_counts_from_keepalive_send(server: Double) -> None:
    clock = Clock()
    async with connected(server, clock, ttl_ms=60_000, switch_staleness=5.0) as client:
        async with client.guard():
            await passes(client, server, clock, 20.0)
            assert client.switch_state() is tenure.SwitchState.ACTIVE
        server.acknowledge = False
        await passes(client, server, clock, 3.5)
        assert client.switch_state() is tenure.SwitchState.ACTIVE
        await passes(client, server, clock, 1.5)
        assert client.switch_state() is tenure.SwitchState.UNKNOWN
        with pytest.raises(tenure.SwitchStateUnknown):
            async with client.guard():
                pass
        server.acknowledge = True
        await passes(client, server, clock, 5.0)
        assert client.switch_state() is tenure.SwitchState.ACTIVE


async def test_guard_is_cancelled_only_when_state_becomes_stale(server: Double) -> None:
    clock = Clock()
    async with connected(server, clock, switch_staleness=2.0) as client:
        cut: list[float] = []
        with pytest.raises(tenure.SwitchStateUnknown, match="for 2 s"):
            async with client.guard("digest"):
                server.acknowledge = False
                began = clock.now
                passing = asyncio.create_task(passes(client, server, clock, 4.0, step=0.125))
                try:
                    await asyncio.Event().wait()
                finally:
                    cut.append(clock.now - began)
        await passing
        assert 1.5 <= cut[0] <= 2.25  # the last keepalive that was confirmed was the attach


async def test_guard_survives_outage_while_session_is_valid(server: Double) -> None:
    clock = Clock()
    async with connected(server, clock) as client:
        with pytest.raises(tenure.SwitchStateUnknown, match="for 14"):
            async with client.guard("digest"):
                server.acknowledge = False
                await passes(client, server, clock, 13.5)
                assert client.switch_state() is tenure.SwitchState.UNKNOWN
                async with client.guard("digest"):
                    pass
                with pytest.raises(asyncio.CancelledError):
                    await passes(client, server, clock, 2.0)
                raise asyncio.CancelledError
        server.acknowledge = True


async def test_guard_survives_session_loss_until_switch_state_is_stale(server: Double) -> None:
    clock = Clock()
    async with connected(server, clock, switch_staleness=5.0) as client:
        async with client.guard():
            server.expire(client.session_id)
            await eventually(lambda: client.session_id == "s2")
            await passes(client, server, clock, 8.0)
        with pytest.raises(tenure.SwitchStateUnknown):
            async with client.guard():
                server.mute = True
                server.push(session_pb2.Push(session_lost=session_pb2.SessionLost(cause="expired")))
                await eventually(lambda: not client.session_id)
                await passes(client, server, clock, 3.5)
                with pytest.raises(asyncio.CancelledError):
                    await passes(client, server, clock, 1.75)
                raise asyncio.CancelledError
        server.mute = False


async def test_known_kill_persists_under_fail_open(server: Double) -> None:
    clock = Clock()
    async with connected(server, clock, fail_open=True) as client:
        server.switch(KILL, "digest")
        await settle(client)
        server.acknowledge = False
        await passes(client, server, clock, 6.0)
        assert client.switch_state("digest") is tenure.SwitchState.UNKNOWN
        with pytest.raises(tenure.SwitchedOff):
            async with client.guard("digest"):
                pass
        async with client.guard("other"):
            await passes(client, server, clock, 1.0)


# ---- guards ----------------------------------------------------------------------------------------------------


async def test_kill_cancels_guard_and_names_its_actor(server: Double) -> None:
    async with connected(server) as client:
        cleaned = False
        with pytest.raises(tenure.SwitchedOff) as caught:
            async with client.guard("digest"):
                server.switch(KILL)
                try:
                    await asyncio.Event().wait()
                finally:
                    await asyncio.sleep(0)
                    cleaned = True
        assert cleaned
        assert (caught.value.switch_id, caught.value.mode, caught.value.actor) == ("k1", "kill", "ops")
        assert "test" in str(caught.value)
        task = asyncio.current_task()
        assert task is not None
        assert task.cancelling() == 0
        with pytest.raises(tenure.SwitchedOff):
            async with client.guard("digest"):
                raise AssertionError("entered")
        assert not client._state.serving.guards


@pytest.mark.parametrize("mode", [PAUSE, DRAIN])
async def test_pause_blocks_new_guards_but_not_running_ones(server: Double, mode: int) -> None:
    async with connected(server) as client:
        async with client.guard("digest"):
            server.switch(mode, "digest")
            await settle(client)
        with pytest.raises(tenure.SwitchedOff):
            async with client.guard("digest"):
                raise AssertionError("entered")
        async with client.guard():
            pass


async def test_guard_finishing_during_kill_raises_switched_off(server: Double) -> None:
    async with connected(server) as client:
        done = asyncio.Event()
        ended: list[str] = []

        async def body() -> None:
            async with client.guard():
                await done.wait()
                ended.append("body")

        task = asyncio.create_task(body())
        await settle(client)
        done.set()  # it ends in its next step, which may come first
        (guard,) = client._state.serving.guards
        guard.cut(tenure.SwitchedOff("now"))
        with pytest.raises(tenure.SwitchedOff):
            await task
        assert ended in ([], ["body"])
        guard.cut(tenure.SwitchedOff("late"))  # whoever comes after its end does no harm
        assert task.cancelling() == 0


async def test_guard_raises_even_if_cancellation_is_swallowed(server: Double) -> None:
    async with connected(server) as client:
        with pytest.raises(tenure.SwitchedOff):
            async with client.guard():
                server.switch(KILL)
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()


async def test_guard_block_error_is_kept_with_a_note(server: Double) -> None:
    async with connected(server) as client:
        with pytest.raises(ZeroDivisionError) as caught:
            async with client.guard():
                server.switch(KILL)
                try:
                    await asyncio.Event().wait()
                finally:
                    _ = 1 // 0
        assert "switched off" in caught.value.__notes__[0]


@pytest.mark.parametrize("killed", ["outer", "inner", "both"])
async def test_nested_guards_raise_switched_off_at_guard_of_killed_job(server: Double, killed: str) -> None:
    async with connected(server) as client:
        seen: list[str] = []
        try:
            async with client.guard("outer"):
                try:
                    async with client.guard("inner"):
                        server.switch(KILL, "" if killed == "both" else killed)
                        await asyncio.Event().wait()
                except BaseException as error:
                    seen.append(type(error).__name__)
                    raise
        except tenure.SwitchedOff:
            seen.append("SwitchedOff")
        first, last = seen
        assert last == "SwitchedOff"
        if killed == "both":  # the inner one is told that the outer one must end, too, or ends before it is
            assert first in ("SwitchedOff", "CancelledError")
        else:
            assert first == ("SwitchedOff" if killed == "inner" else "CancelledError")
        task = asyncio.current_task()
        assert task is not None
        assert task.cancelling() == 0


async def test_external_cancellation_propagates_through_guard(server: Double) -> None:
    async with connected(server) as client:

        async def body() -> None:
            async with client.guard():
                await asyncio.Event().wait()

        task = asyncio.create_task(body())
        await settle(client)
        (guard,) = client._state.serving.guards
        guard.cut(tenure.SwitchedOff("now"))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task


async def test_guard_entered_during_cleanup_raises_switched_off(server: Double) -> None:
    """The task has a cancellation pending already when it enters."""
    async with connected(server) as client:
        entered = asyncio.Event()
        seen: list[str] = []

        async def body() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                try:
                    async with client.guard():
                        entered.set()
                        await asyncio.Event().wait()
                except tenure.SwitchedOff:
                    seen.append("why")

        task = asyncio.create_task(body())
        await asyncio.sleep(0)
        task.cancel()
        await entered.wait()
        server.switch(KILL)
        with pytest.raises(asyncio.CancelledError):
            await task
        assert seen == ["why"]


async def test_close_cancels_guards_and_is_rejected_inside_one(server: Double) -> None:
    client = await tenure.connect(server.address)

    async def body() -> None:
        async with client.guard():
            with pytest.raises(RuntimeError, match="inside a handler or a guard"):
                await client.close()
            await asyncio.Event().wait()

    task = asyncio.create_task(body())
    await settle(client)
    await client.close()
    await eventually(task.done, what="the body was cut")
    with pytest.raises(tenure.ClientClosed):
        await task


async def test_guard_requires_async_with_and_single_use(server: Double) -> None:
    async with connected(server) as client:
        guard = client.guard()
        with pytest.raises(TypeError, match=r"async with client\.guard"), guard:  # type: ignore[attr-defined]
            pass
        async with guard:
            pass
        with pytest.raises(RuntimeError, match="entered once"):
            await guard.__aenter__()


# ---- leases under a kill ---------------------------------------------------------------------------------------


def killed(name: str, token: int) -> session_pb2.Push:
    return session_pb2.Push(lease_lost=session_pb2.LeaseLost(name=name, token=token, cause="killed"))


async def test_killed_lease_is_released_only_after_block_exits(server: Double) -> None:
    async with connected(server) as client:
        begun = asyncio.Event()
        cleaned = asyncio.Event()

        async def body() -> None:
            async with client.lease("job"):
                begun.set()
                try:
                    await asyncio.Event().wait()
                finally:
                    await cleaned.wait()

        task = asyncio.create_task(body())
        await begun.wait()
        server.push(killed("job", server.leases["job"].token))
        await settle(client)
        assert "job" in server.leases
        cleaned.set()
        with pytest.raises(tenure.LeaseLost) as caught:
            await task
        assert caught.value.cause == "killed"
        await eventually(lambda: "job" not in server.leases)


async def test_killed_lease_release_is_retried_until_accepted(server: Double) -> None:
    async with connected(server, timeout=0.2) as client:
        lease = await client.acquire("job")
        server.refuse = lambda operation: (
            refusal(grpc.StatusCode.UNAVAILABLE, "NO_LEADER") if len(server.operations("release_lease")) < 3 else None
        )
        server.push(killed("job", lease.token))
        await eventually(lambda: "job" not in server.leases)
        assert lease.lost is not None
        assert lease.lost.cause == "killed"


async def test_kill_does_not_interrupt_release(server: Double) -> None:
    async with connected(server, timeout=0.2) as client:
        lease = await client.acquire("job")
        server.refuse = lambda operation: refusal(grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
        releasing = asyncio.create_task(lease.release(timeout=10))
        await eventually(lambda: server.operations("release_lease"))
        server.push(killed("job", lease.token))
        await eventually(lambda: ("job", lease.token) not in client._connection.session.leases)
        server.refuse = lambda operation: None
        await releasing
        assert "job" not in server.leases
        assert lease.lost is None


@pytest.mark.parametrize("in_force", [True, False])
async def test_lease_killed_while_disconnected_is_lost_and_released(server: Double, in_force: bool) -> None:
    """The attach does not list it as held, and the kill may have been cleared since. Its place is taken in any case."""
    async with connected(server) as client:
        lease = await client.acquire("job")
        place = server.leases.pop("job")
        released = server.operations("release_lease")
        if in_force:
            server.switch(KILL)
        server.break_streams()
        await eventually(lambda: lease.lost is not None)
        assert lease.lost is not None
        assert lease.lost.cause == ("killed" if in_force else "lost")
        assert place.token == lease.token
        await eventually(lambda: len(server.operations("release_lease")) > len(released))
        assert server.operations("release_lease")[-1].release_lease.token == lease.token
