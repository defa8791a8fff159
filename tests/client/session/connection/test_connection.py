"""Reconnection, backoff and retries, with a manual clock and no socket."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
import tenure
from tenure._session.connection import addresses
from tenure._session.connection.connection import BACKOFF_MAX, DEATH_NOTICED_WITHIN, TAKEN_OVER
from tenure._session.connection.jitter import positive_jitter
from tenure.v1 import session_pb2

from tests.client.timed import connected
from tests.support.waiting import eventually


def test_jitter_only_lengthens_delay() -> None:
    delays = [positive_jitter(60.0) for _ in range(300)]
    assert all(60 <= delay <= 72 for delay in delays)
    assert max(delays) - min(delays) > 6


async def waits_after(connection, failures):
    connection._dial = AsyncMock(side_effect=[*failures, Mock()])
    connection._wait_for_wakeup = AsyncMock()
    await connection._establish()
    return [call.args[0] for call in connection._wait_for_wakeup.call_args_list]


async def test_addresses_are_tried_in_turn_with_jittered_backoff(connection):
    waits = await waits_after(connection, [tenure.ConnectError("away")] * 19)
    assert [call.args[0] for call in connection._dial.call_args_list] == [*connection.options.addresses] * 10
    assert waits[0] < waits[-1] and max(waits) <= BACKOFF_MAX
    assert len(set(waits[10:])) > 1


async def test_retries_do_not_touch_global_random_state(connection):
    before = random.getstate()
    await waits_after(connection, [tenure.ConnectError("away"), tenure.Overloaded("full", retry_delay=7)])
    connection._delay(tenure.Unavailable("no leader"), 1)
    assert random.getstate() == before


async def test_rejected_attach_waits_for_retry_delay(connection):
    (wait,) = await waits_after(connection, [tenure.Overloaded("full", retry_delay=7)])
    assert wait >= 7


async def test_a_silent_stream_stays_open_until_another_has_attached(connection):
    silent = Mock(ended=asyncio.Event(), close=AsyncMock())
    other = Mock()
    connection.session = Mock(ended=None, stalled=True)
    connection._attempt = AsyncMock(side_effect=[None, other])
    connection._wait_for_wakeup = AsyncMock()
    assert await connection._watch(silent) is other
    assert not silent.close.called


async def dials_during_stall(connection, clock, *, direct, is_listening=True, renewed_after=None, answers_until=0):
    """Return the seconds after which a client with one address dials, if no keepalive is answered for 24 s."""
    connection.options = replace(connection.options, addresses=connection.options.addresses[:1])
    session = connection.session
    stream = Mock(ended=asyncio.Event(), direct=direct)
    started_at = clock.now
    dials = []

    async def fail_to_attach(*_):
        dials.append(clock.now - started_at)
        session.streams += is_listening

    async def let_second_pass(_):
        clock.now += 1
        if clock.now - started_at == renewed_after:
            session.confirmed_at = clock.now
        if clock.now - started_at <= answers_until:
            session.on_message(session_pb2.ConnectResponse(results=[{"id": 99}]))
        if clock.now - started_at == 24:
            stream.ended.set()

    session.renew_now()
    session.outgoing(0)
    connection._attempt_replacement = fail_to_attach
    connection._wait_for_wakeup = let_second_pass
    await connection._watch(stream)
    return dials


async def test_direct_socket_is_redialed_once_after_half_the_ttl(connection, clock):
    assert await dials_during_stall(connection, clock, direct=True) == [8]


async def test_stream_that_delivers_results_is_not_redialed(connection, clock):
    assert await dials_during_stall(connection, clock, direct=True, answers_until=9) == [12]


async def test_next_stall_gets_its_own_dial(connection, clock):
    assert await dials_during_stall(connection, clock, direct=True, renewed_after=10) == [8, 18]


async def test_refused_connection_does_not_use_up_the_dial(connection, clock):
    assert await dials_during_stall(connection, clock, direct=True, is_listening=False) == list(range(8, 24))


async def test_forwarder_is_redialed_throughout_a_stall(connection, clock):
    assert await dials_during_stall(connection, clock, direct=False) == list(range(3, 24))


def test_only_repeated_overload_outgrows_the_sidecars_delay(connection):
    overloaded = tenure.Overloaded("full", retry_delay=0.01)
    assert 0.01 <= connection._delay(overloaded, 1) <= 0.012
    assert 0.5 <= connection._delay(overloaded, 9) <= 1
    assert connection._delay(tenure.Overloaded("full", retry_delay=7), 9) >= 7
    assert connection._delay(tenure.Unavailable("no leader", retry_delay=0.01), 9) <= 0.012


@pytest.mark.parametrize(
    ("error", "rejections", "moves"), [(tenure.Overloaded, 3, 0), (tenure.Overloaded, 4, 1), (tenure.Unavailable, 3, 3)]
)
async def test_overload_rarely_opens_a_new_channel(connection, error, rejections, moves):
    connection._delay = Mock(return_value=0)
    connection._try_unary = AsyncMock(side_effect=[*[error("rejected")] * rejections, "answer"])
    await connection._unary_call(Mock(), 600, read_only=True)
    assert connection._unary_dials == moves


@pytest.mark.parametrize(
    ("after_answer", "state", "probes"), [(True, "READY", 0), (True, "IDLE", 1), (False, "READY", 1)]
)
async def test_write_skips_its_probe_only_right_after_an_answer(connection, after_answer, state, probes):
    connection._unary = Mock(get_state=lambda: grpc.ChannelConnectivity[state])
    connection._probe_unary_address = AsyncMock()
    await connection._unary_call(AsyncMock(), 600, read_only=False, after_answer=after_answer)
    assert connection._probe_unary_address.call_count == probes


@pytest.mark.parametrize(("after", "which", "cut"), [(0, 0, False), (2 * DEATH_NOTICED_WITHIN, 0, True), (0, 1, True)])
def test_full_ttl_is_restored_only_if_sidecar_death_caused_disconnect(connection, clock, after, which, cut):
    session = connection.session
    known = connection.options.addresses
    connection._mark_disconnected(known[0], session)
    clock.now += after
    connection._note_death(known[which], session, Mock(gone=True))
    assert session.validity.cut == cut


@pytest.mark.parametrize(("reason", "cut"), [("DISCONNECTED", False), (TAKEN_OVER, True)])
def test_stream_loses_ttl_guarantee_when_session_is_taken_over(connection, reason, cut):
    stream = connection._stream = Mock(
        direct=False, generation=connection.session.streams, error=tenure.ConnectError("ended", reason=reason)
    )
    connection._carried = connection.session
    connection._on_stream_end(stream)
    assert connection.session.validity.cut == cut


def test_resumed_process_renews_before_checking_expiry(connection, clock):
    session = connection.session
    connection._schedule_tick = Mock()
    connection._tick_due_at = clock.now
    session.tick = Mock(return_value=1)
    clock.now += 14
    connection._tick()
    assert not session.tick.called
    assert session.outgoing(0).HasField("keep_alive")
    connection._tick()
    assert session.tick.called


async def test_locally_ended_session_is_closed_and_not_reopened(server, clock):
    async with connected(server, clock) as client:
        await client.acquire("report")
        client._connection.io_thread.post(client._connection.session.end, "expired")
        await eventually(lambda: server.closed_sessions == ["s1"] and client.session_id == "s2")
        assert len({attach.open.request_id for attach in server.attaches} - {""}) == 2


async def test_close_is_no_loss_if_the_session_ends_before_the_answer(server, clock, caplog):
    close_session = server._close_session

    def announce_end_first(*arguments):
        server.push(session_pb2.Push(session_lost={}))
        return close_session(*arguments)

    server._close_session = announce_end_first
    lost = []
    async with connected(server, clock) as client:
        client.on_session_lost(lost.append)
    assert server.closed_sessions == ["s1"]
    assert lost == []
    assert "are lost" not in caplog.text


async def test_unary_call_stays_indefinite_when_its_retry_is_rejected(connection):
    answers = [tenure.Indefinite("broken"), tenure.Unavailable("away", reason="NO_LEADER", retry_delay=601)]
    connection._try_unary = AsyncMock(side_effect=answers)
    with pytest.raises(tenure.Indefinite):
        await connection.unary(Mock(), timeout=600, read_only=False)


@pytest.mark.parametrize("calls", [1, 2])
async def test_unary_calls_leave_an_address_that_never_had_a_channel(connection, monkeypatch, calls):
    down, up = connection.options.addresses
    probed = []

    async def probe(address, timeout, **_):
        if address in (down, up):  # The patch also reaches any other connection in this process.
            probed.append(address)
        await asyncio.sleep(0)
        return addresses.ProbeResult(listening=address == up, gone=False)

    monkeypatch.setattr(addresses, "probe", probe)
    connection.channel = Mock()
    await asyncio.gather(*(connection._unary_call(AsyncMock(), 10, read_only=False) for _ in range(calls)))
    assert probed == [down] * calls + [up] * calls
