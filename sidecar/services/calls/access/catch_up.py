"""Rate-limited read barriers for callers that are not authenticated yet.

A follower learns of a new access token slightly after its creator does, so it catches up before it rejects a token.
Anyone can present an unknown token. All such callers therefore share one barrier at a time, with a pause between
barriers, which bounds the load that they put on the leader.
"""

from __future__ import annotations

import asyncio

from sidecar.services.calls.errors import ApiError
from sidecar.services.calls.reads import Reads

PAUSE_S = 0.05
BARRIER_TIMEOUT_MS = 1_000


class CatchUp:
    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        # The callers of the next barrier. A barrier that has already started may miss a token that they present.
        self._waiting: list[asyncio.Future[ApiError | None]] = []
        self._busy = False

    async def wait(self) -> None:
        """Wait until this node has applied all that was committed before the call. Raise ApiError if that fails."""
        done: asyncio.Future[ApiError | None] = asyncio.get_running_loop().create_future()
        self._waiting.append(done)
        if not self._busy:
            self._start_next()
        if (error := await done) is not None:
            raise error

    def _start_next(self) -> None:
        """Start one barrier for all waiting callers and run again after a pause. Become idle if none is waiting."""
        waiting = self._waiting
        self._waiting = []
        self._busy = bool(waiting)

        def on_confirmed(error: ApiError | None) -> None:
            for done in waiting:
                if not done.done():
                    done.set_result(error)
            asyncio.get_running_loop().call_later(PAUSE_S, self._start_next)

        if waiting:
            self._reads.confirm(on_confirmed, BARRIER_TIMEOUT_MS)
