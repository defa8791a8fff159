"""Sends dry runs, and degrades safely when the sidecar is too old to support them."""

from __future__ import annotations

import asyncio
from typing import Any

from sidecar.cli.terminal import calls
from sidecar.cli.terminal.failures import explain
from sidecar.cli.terminal.stubs import Channel, cluster_pb2
from sidecar.cli.terminal.target import Target

TOO_OLD = "tenure: warning: this sidecar is older than 0.3.0, so the dry run cannot make all checks"


class DryRuns:
    """Sends the dry runs of one command, for requests whose ``dry_run`` field is new in 0.3.0."""

    def __init__(self, target: Target, channel: Channel) -> None:
        self._target = target
        self._channel = channel
        self._is_supported: bool | None = None
        self._lock = asyncio.Lock()

    async def send(self, request: Any) -> Any:
        """Send a copy of the request as a dry run, and return the response. Return None if the sidecar is too old."""
        # A batch sends concurrently. The lock makes only its first call check the version.
        async with self._lock:
            if self._is_supported is None:
                await self._detect_support()
        if not self._is_supported:
            return None

        copy = type(request)(dry_run=True)
        copy.MergeFrom(request)
        # The user may omit --reason in a dry run, but the sidecar requires a reason, so supply one.
        if hasattr(copy, "reason") and not copy.reason:
            copy.reason = "dry run"
        try:
            return await calls.send(self._target, copy, self._channel)
        except Exception as error:
            if reason_of(error) != "UNKNOWN_FIELD":
                raise
        # The sidecar has rejected a field that it does not know, so it is too old for this dry run.
        self._give_up()
        return None

    async def _detect_support(self) -> None:
        # A 0.1.0 sidecar would ignore the unknown ``dry_run`` field and really make the change.
        status = await calls.send(self._target, cluster_pb2.GetStatusRequest(), self._channel)
        if status.version.startswith("0.1."):
            self._give_up()
        else:
            self._is_supported = True

    def _give_up(self) -> None:
        """Send no more dry runs, and warn once that the sidecar is too old for them."""
        if self._is_supported is not False:
            self._target.print_notice(TOO_OLD)
        self._is_supported = False


def reason_of(error: Exception) -> str:
    """Return the reason code of a failed call, or "" if the error has none."""
    failure = explain(error)
    return "" if failure is None else failure.reason
