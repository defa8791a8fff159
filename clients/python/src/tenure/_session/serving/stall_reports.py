"""Checks a client for stalls, and keeps the cluster's list of them current. Everything runs on the I/O thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from tenure._base import errors
from tenure._base.text import shorten
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import REPORT_STALLS, Session
from tenure.v1 import election_pb2, session_pb2

CHECK_MAX_S = 1.0
CHECKS_PER_TTL = 4
STALLS_MAX = 32
DETAIL_BYTES_MAX = 256


def build_stall(
    cause: election_pb2.StallCause.ValueType, seconds: float, detail: str, *, lease: str = "", job: str = ""
) -> election_pb2.Stall:
    detail = shorten("".join(filter(str.isprintable, detail)), DETAIL_BYTES_MAX)
    return election_pb2.Stall(cause=cause, lease=lease, job=job, detail=detail, duration_ms=round(seconds * 1000))


class StallReports:
    def __init__(
        self, connection: Connection, check: Callable[[], list[election_pb2.Stall]], has_work: Callable[[], bool]
    ) -> None:
        self._connection = connection
        self._check = check
        self._has_work = has_work
        self._watching: asyncio.Task[None] | None = None
        self._is_sending = False
        self._session: Session | None = None
        self._reported: set[tuple[int, str, str]] | None = set()  # None if it is unknown what the cluster has

    def start(self) -> None:
        """Check until the client has no work, and the cluster lists no stall."""
        if self._watching is None or self._watching.done():
            self._watching = self._connection.spawn(self._watch())

    async def _watch(self) -> None:
        connection = self._connection
        while self._has_work() or self._reported != set():
            await asyncio.sleep(min(connection.session.ttl_s / CHECKS_PER_TTL, CHECK_MAX_S))
            self._report_changes(self._check())

    def _report_changes(self, found: list[election_pb2.Stall]) -> None:
        if self._is_sending:
            return
        session = self._connection.session
        if session is not self._session:
            self._session = session
            self._reported = set()
        stalls: dict[tuple[int, str, str], election_pb2.Stall] = {}
        for stall in found:
            if len(stalls) < STALLS_MAX:
                stalls.setdefault((stall.cause, stall.lease, stall.job), stall)
        if set(stalls) != self._reported and session.id:
            self._is_sending = True
            self._reported = None
            self._connection.spawn(self._send(session, stalls))

    async def _send(self, session: Session, stalls: dict[tuple[int, str, str], election_pb2.Stall]) -> None:
        request = session_pb2.ReportStallsRequest(stalls=stalls.values())
        connection = self._connection
        with suppress(errors.TenureError):  # The next check tries again.
            await connection.call(REPORT_STALLS, lambda: request, timeout=connection.options.timeout, session=session)
            self._reported = set(stalls)
        self._is_sending = False
