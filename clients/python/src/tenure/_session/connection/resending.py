"""Sends a request again while the cluster does not respond."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from tenure._base import errors
from tenure.v1 import job_pb2

T = TypeVar("T")

# Errors after which a request is sent to the cluster again.
UNANSWERED = (errors.Indefinite, errors.Unavailable, errors.Overloaded)
RETRY_DELAY_S = 0.2


async def persist(message: job_pb2.Run, has_time: Callable[[], object], request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request of a run until the cluster responds or the run has no time left."""
    while True:
        try:
            return await request()
        except (errors.SessionLost, errors.ClientClosed) as error:
            raise errors.RunEnded(f"run {message.run_id}: {error.message}", reason=error.reason) from None
        except UNANSWERED:
            if not has_time():
                raise
        await asyncio.sleep(RETRY_DELAY_S)
