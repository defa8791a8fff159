"""Lets the open idempotency keys of an async leader finish before a graceful stop cancels it.

A cancelled key is repeated by the next leader, or is left in doubt.

Rules:

* The wait has one deadline, which later requests can only shorten.
* The function notices nothing meanwhile, except that its new keys are delayed (_session/records/open_keys.py).
* Keys start again from the cancellation on, because cleanup may need them. The tasks that the function leaves behind
  can finish theirs until the same deadline.
* A delayed key normally ends with its task's cancellation, or with LeaseLost in a thread. But the cleanup may wait for
  that task, as a bot's ``stop()`` waits for its handlers. So the key starts after all if the cleanup stays idle.
"""

from __future__ import annotations

import asyncio
import math
from contextvars import Context

from tenure._base import errors
from tenure._session.connection import causes
from tenure._session.leases.state import LeaseState
from tenure._session.records.open_keys import OpenKeys

KEYS_TIMEOUT_S = 5.0
# Delayed keys start when the cleanup has had no open key for this long, or has lasted KEYS_TIMEOUT_S.
IDLE_CLEANUP_S = 1.0
POLL_S = 0.01


class KeyWait:
    """The wait of one term. It runs on the I/O thread."""

    def __init__(self, lease: LeaseState, context: Context) -> None:
        self.keys = OpenKeys(context)
        self._lease = lease
        self._now = asyncio.get_running_loop().time
        self._deadline = math.inf
        self._is_aborted = False

    def limit(self, seconds: float) -> None:
        """Allow the wait, for at most ``seconds`` from now."""
        self._deadline = min(self._deadline, self._now() + min(seconds, KEYS_TIMEOUT_S))

    def abort(self) -> None:
        """End the wait, and never start a delayed key."""
        self._is_aborted = True

    @property
    def _may_act(self) -> bool:
        return not self._is_aborted and self._lease.valid

    @property
    def _has_time(self) -> bool:
        return self._now() < self._deadline < math.inf and self._may_act

    def begin(self) -> bool:
        """Delay new keys if a wait is allowed. Return whether there is a key to wait for."""
        if not self._has_time:
            return False
        self.keys.delay_new()
        return not self.keys.has_drained

    async def finish(self) -> None:
        while self._has_time and not self.keys.has_drained:  # noqa: ASYNC110  a dropped attempt sends no event
            await asyncio.sleep(POLL_S)

    async def unblock_cleanup(self) -> None:
        """End the delays once the function's cleanup seems to wait for them."""
        started_at = busy_at = self._now()
        while self._now() < min(busy_at + IDLE_CLEANUP_S, started_at + KEYS_TIMEOUT_S):
            await asyncio.sleep(POLL_S if self.keys.has_delayed else IDLE_CLEANUP_S / 4)
            if not self.keys.has_drained:
                busy_at = self._now()
        if self._may_act:
            self.keys.end_delays(None)
        else:
            self.reject_delayed()

    def reject_delayed(self) -> None:
        """Raise LeaseLost in the delayed calls. Any thread may call this."""
        lease = self._lease
        self.keys.end_delays(lease.lost or errors.LeaseLost(lease.name, lease.token, causes.INTERRUPTED))
