"""Mutants at the edges of the product: forwarders, relays, and clients that wake from a freeze."""

from __future__ import annotations

import asyncio

from tenure._jobs import deadlines
from tenure._session.connection.stream import Stream
from tenure._session.leases.state import HELD, LeaseState
from tenure.v1.session_pb2 import ConnectResponse, KeepAliveAck

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.relay import stream
from sidecar.relay.cluster import KnownCluster
from sidecar.relay.stream import RelayedStream
from sidecar.services.calls import disconnects

# ---- disconnects -----------------------------------------------------------------------------------------------------


@register_mutant("forwarders", breaks="two-holders")
def take_a_forwarder_for_the_agent() -> Patches:
    """Shorten a session whenever its connection to the Unix socket ends, although the peer may be a forwarder."""
    yield disconnects, "agreed_to_grace", lambda attach, socket_id: bool(socket_id)


@register_mutant("client-reconnect", breaks="expired-early two-holders")
def keep_the_ttl_after_a_used_stream() -> Patches:
    """Make the client treat the end of every stream like that of an unused one, which starts no grace period."""
    yield Stream, "direct", False


@register_mutant("relays-reconnect", breaks="expired-early two-holders")
def shorten_a_session_at_once() -> Patches:
    """Shorten a session without outliving its stream, although a client that sees the sidecar exit keeps its TTL."""
    yield disconnects, "OUTLIVE_S", 0


# ---- relays ----------------------------------------------------------------------------------------------------------


@register_mutant("relays", breaks="expired-early two-holders")
def acknowledge_keepalives_in_the_relay() -> Patches:
    """Make a relay acknowledge keepalives itself, so that its agent keeps its leases while no voter is reachable."""

    async def read_and_acknowledge(self: RelayedStream) -> None:
        while (request := await stream._read(self._context)) is not None:
            if request.HasField("keep_alive"):
                acknowledgement = KeepAliveAck(id=request.keep_alive.id, ttl_ms=3_600_000)
                self._to_agent.put_nowait(ConnectResponse(keep_alive_acks=[acknowledgement]))
            await self._to_voter.put((request, self._now()))

    yield RelayedStream, "_read_agent", read_and_acknowledge


@register_mutant("relays", breaks="expired-early two-holders")
def shorten_sessions_when_a_relay_stops() -> Patches:
    """Make a stopping relay report that its agents have left, although they find the socket gone and keep their TTL."""
    may_shorten = RelayedStream._may_shorten_session

    def close_at_once_if_stopping(self: RelayedStream) -> bool:
        stopping, self._stopping = self._stopping, asyncio.Event()
        allowed = may_shorten(self)
        if allowed and stopping.is_set():
            self._to_voter.put_nowait(None)
        return allowed

    yield RelayedStream, "_may_shorten_session", close_at_once_if_stopping


@register_mutant("relays-split", breaks="two-holders")
def relay_to_a_second_cluster() -> Patches:
    """Make a relay forget which cluster it serves, so that it moves its agents to any with the same ``cluster_id``."""
    yield KnownCluster, "learn", lambda self, status: None


# ---- freezes ---------------------------------------------------------------------------------------------------------


@register_mutant("client-freeze", breaks="lost-run-started")
def start_a_run_that_is_lost() -> Patches:
    """Make the client call a handler without checking that its run is still valid."""
    yield deadlines, "needs_confirmation", lambda run: False
    yield deadlines, "check_start", lambda run: None


@register_mutant("client-freeze", breaks="valid-too-long")
def count_a_run_from_its_arrival() -> Patches:
    """Make the client count a run's timeout from when it reads the assignment, however old that message is."""
    yield deadlines, "needs_confirmation", lambda run: False
    yield deadlines, "set_deadline", lambda run: None


@register_mutant("client-freeze", breaks="leak")
def keep_a_lease_that_was_reported_lost() -> Patches:
    """Make the client report a lease as expired without ending its session, which a late confirmation then revives."""

    def only_report(self: LeaseState) -> None:
        if self.phase == HELD and (lost := self.lost) is not None:
            self.lose(lost.cause, 0)

    yield LeaseState, "_has_expired", lambda self: not self.session.valid
    yield LeaseState, "_check_expiry", only_report
