"""Sessions, runs and gRPC errors for tests of the client that need no sidecar."""

from __future__ import annotations

from typing import Any

import tenure
from tenure._api.run import state_of
from tenure._base.clock import Validity
from tenure._session.connection.session import Hooks, Session, Timing
from tenure.v1 import job_pb2, session_pb2


def validity(ttl_ms: int = 15_000, grace_ms: int = 1_000, cancel_margin_ms: int = 2_000) -> Validity:
    return Validity(ttl_ms, grace_ms, cancel_margin_ms)


class Clock:
    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now


def attached_session(clock: Clock, **hooks: Any) -> Session:
    session = Session(Timing.of(15_000, None, None), clock, Hooks(**hooks), grace_ms=1_000, in_flight_max=10)
    shown = session_pb2.Session(session_id="s1", ttl_ms=15_000, disconnect_grace_ms=1_000)
    session.on_attach(session_pb2.Attached(session=shown, held_complete=True), clock())
    return session


def run_of(connection, remaining_ms=60_000):
    return state_of(tenure.Run(connection, connection.session, job_pb2.Run(job="digest", remaining_ms=remaining_ms)))
