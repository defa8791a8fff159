"""Reports the outcomes that a lost session could not report, in a later session. The cluster decides if they count."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from tenure import errors
from tenure._replay.state import RETRY_DELAY_S, UNANSWERED, RunState
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import FAIL, GET_RECORD, Kind
from tenure.v1 import dedup_pb2

__all__ = ["report_late", "report_never_started", "send_in_any_session"]

log = logging.getLogger("tenure")


def report_late(connection: Connection, key: str, sending: Coroutine[Any, Any, object]) -> None:
    """Run ``sending`` in the background, because a new session may take long. Call this on the I/O thread."""

    def on_done(task: asyncio.Task[Any]) -> None:
        connection.late_reports.discard(task)
        if why := "the client was closed" if task.cancelled() else task.exception():
            log.warning("the late outcome of %r was not recorded: %s", key, why)

    task = connection.spawn(sending)
    connection.late_reports.add(task)
    task.add_done_callback(on_done)


async def send_in_any_session(connection: Connection, kind: Kind[Any, Any], request: Any) -> Any:
    while True:
        with suppress(errors.SessionLost, *UNANSWERED):
            return await connection.call(kind, lambda: request, timeout=connection.options.timeout)
        await asyncio.sleep(RETRY_DELAY_S)


def report_never_started(run: RunState, key: str) -> None:
    """Free a record that the cluster may have begun for a run, although its response has never arrived."""

    async def send() -> None:
        with suppress(errors.NotFound):
            found = await send_in_any_session(run.connection, GET_RECORD, dedup_pb2.GetRecordRequest(key=key))
            # The request may as well have waited for a try that another call has really started.
            if found.record.run_token == run.token and found.record.attempt != run.last_tries.get(key):
                request = dedup_pb2.FailRecordRequest(key=key, retryable=True, lost_session_id=run.session.id)
                request.error = "its agent lost the session before the effect started"
                await send_in_any_session(run.connection, FAIL, request)

    report_late(run.connection, key, send())
