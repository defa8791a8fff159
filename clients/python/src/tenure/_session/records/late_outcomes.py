"""Reports the outcomes that a lost session could not report, in a later session. The cluster decides if they count."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from tenure._base import errors
from tenure._session.connection.connection import Connection
from tenure._session.connection.resending import RETRY_DELAY_S, UNANSWERED
from tenure._session.connection.session import Kind

log = logging.getLogger("tenure")


def report_late(connection: Connection, key: str, sending: Coroutine[Any, Any, object]) -> None:
    """Run ``sending`` in the background, because a new session may take long. Call this on the I/O thread."""

    def on_done(task: asyncio.Task[Any]) -> None:
        connection.late_reports.discard(task)
        why = "the client was closed" if task.cancelled() else task.exception()
        if why:
            log.warning("the late outcome of %r was not recorded: %s", key, why)

    task = connection.spawn(sending)
    connection.late_reports.add(task)
    task.add_done_callback(on_done)


async def send_in_any_session(connection: Connection, kind: Kind[Any, Any], request: Any) -> Any:
    while True:
        with suppress(errors.SessionLost, *UNANSWERED):
            return await connection.call(kind, lambda: request, timeout=connection.options.timeout)
        await asyncio.sleep(RETRY_DELAY_S)
