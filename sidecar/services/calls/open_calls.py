"""Counts the open calls and agent streams of each listener by tenant.

gRPC enforces its own maximum before it knows the caller, so one tenant's waiting calls could lock out all others.
``rpcs_max`` is therefore enforced here, with a reserve for small tenants, endings and resumed streams. Stops and
renewals are not counted, and gRPC's maximum leaves room for UNCOUNTED_MAX of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from sidecar.proposer import Failed, Failure
from sidecar.services.calls.errors import error_from_failure
from sidecar.services.calls.stream_quotas import StreamQuota, StreamsFullError

UNCOUNTED_MAX = 1_024


class OpenCalls:
    def __init__(self, rpcs_max: int) -> None:
        self._limit = rpcs_max
        self._listeners: dict[str, StreamQuota] = {}

    def acquire(self, listener: str, tenants: Collection[str], *, is_urgent: bool = False) -> Callable[[], None]:
        """Count a call, and return the function to call when it ends. Raise ApiError if the listener is full.

        ``listener`` is the id of a socket, or empty for TCP.
        """
        quota = self._listeners.get(listener)
        if quota is None:
            quota = self._listeners[listener] = StreamQuota("open calls (rpcs_max)", self._limit, lambda *_: None)
        try:
            quota.acquire(tenants, is_urgent=is_urgent)
        except StreamsFullError as error:
            raise error_from_failure(Failed(failure=Failure.OVERLOADED, definite=True, message=str(error))) from None
        return lambda: quota.release(tenants)
