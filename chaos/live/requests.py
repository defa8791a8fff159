"""The requests that a load client can send to a sidecar, and their implementation with the client library.

``unary_client.py`` has a second implementation, which uses plain gRPC calls. Both return values in the terms of
``chaos.history`` and raise the client library's errors, so callers can use either one.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Protocol, cast

import grpc
import grpc.aio
import msgspec
import tenure
from tenure._session.connection import addresses

ACTOR = "chaos"
REASON = "part of a test load"
# The load uses each idempotency key for a few seconds. Its record must not expire while a client may still use it.
RETENTION_MS = 600_000


class Access(msgspec.Struct, frozen=True, kw_only=True):
    """The tenant and TLS settings for connecting to sidecars. The TLS fields are paths of PEM files, or empty."""

    tenant: str = "default"
    tls_ca: str = ""
    tls_cert: str = ""
    tls_key: str = ""
    # Allow unencrypted connections to other machines.
    insecure: bool = False

    def credentials(self) -> grpc.ChannelCredentials | None:
        if not (self.tls_ca or self.tls_cert):
            return None
        paths = (self.tls_ca, self.tls_key, self.tls_cert)
        return grpc.ssl_channel_credentials(*(Path(path).read_bytes() if path else None for path in paths))

    def resolve(self, address: str | None = None) -> addresses.Address:
        """Parse ``address``, or ``TENURE_ADDRESS`` by default, and check that the connection would be secure.

        Raise ValueError if the address is malformed. Raise ``ConnectError`` if it needs TLS or ``insecure`` and neither
        is set.
        """
        where = addresses.parse_addresses(address)
        addresses.require_protected(where, self.credentials(), self.insecure)
        return where[0]

    def channel(self, address: str | None = None) -> grpc.aio.Channel:
        return addresses.open_channel(self.resolve(address), self.credentials())


class HeldLease(Protocol):
    """A lease as its holder sees it. ``safe_until`` is in seconds on the ``tenure.now()`` clock."""

    @property
    def token(self) -> int: ...
    @property
    def session_id(self) -> str: ...
    @property
    def valid(self) -> bool: ...
    @property
    def safe_until(self) -> float: ...


class KeyState(NamedTuple):
    """The state of an idempotency key. ``handle`` is the client library's object for an attempt that we started."""

    state: str
    attempt: int = 0
    value: str = ""
    handle: tenure.Attempt | None = None


class _Record(Protocol):
    @property
    def attempt(self) -> int: ...
    @property
    def result(self) -> bytes: ...
    @property
    def error(self) -> str: ...


def to_key_state(state: str, record: _Record) -> KeyState:
    value = {"completed": record.result.decode(), "failed": record.error}.get(state, "")
    return KeyState(state, record.attempt, value)


class Requester(Protocol):
    """The requests that a load client can send. Lease names and keys include the run's prefix."""

    @property
    def session_id(self) -> str: ...
    @property
    def resend_callbacks(self) -> set[Callable[[], None]]:
        """Callbacks that run when the session has ended and pending requests are resent under a new session."""

    async def ready(self) -> None:
        """Wait until a session is open."""

    async def acquire(self, name: str, wait_ms: int) -> HeldLease: ...
    async def release(self, name: str, held: HeldLease) -> None: ...
    async def check(self, name: str, token: int) -> str: ...
    async def holder(self, name: str) -> int:
        """Return the fencing token of the lease's holder, or 0 if the lease is free."""

    async def begin(self, key: str) -> KeyState: ...
    async def complete(self, key: str, begun: KeyState, value: str) -> None: ...
    async def fail(self, key: str, begun: KeyState, value: str, retryable: bool) -> None: ...
    async def record(self, key: str) -> KeyState: ...
    async def set_switch(self, job: str, mode: str) -> str:
        """Set a switch on a job and return the id of the switch."""

    async def clear_switch(self, switch_id: str) -> None: ...


class LibraryRequester:
    """Sends requests through the client library, like a Python application. Several clients may share one session."""

    def __init__(self, client: tenure.Client) -> None:
        self._client = client
        self.resend_callbacks: set[Callable[[], None]] = set()
        client.on_session_lost(self._on_session_lost)

    def _on_session_lost(self, _: str) -> None:
        for callback in self.resend_callbacks:
            callback()

    @property
    def session_id(self) -> str:
        return self._client.session_id

    async def ready(self) -> None:
        """Return immediately, because the library reopens its session automatically."""

    async def acquire(self, name: str, wait_ms: int) -> tenure.Lease:
        return await self._client.acquire(name, wait=wait_ms / 1000)

    async def release(self, name: str, held: HeldLease) -> None:
        assert isinstance(held, tenure.Lease)
        await held.release()
        if held.lost is not None or held.session_id != self._client.session_id:
            # The library's release() also succeeds for a lost lease, although the cluster may not know of the loss yet.
            # So do not record the release as confirmed.
            raise held.lost or tenure.LeaseLost(name, held.token, "session_ended")

    async def check(self, name: str, token: int) -> str:
        return "current" if (await self._client.check(name, token)).current else "stale"

    async def holder(self, name: str) -> int:
        return max((holder.token for holder in (await self._client.get_lease(name)).holders), default=0)

    async def begin(self, key: str) -> KeyState:
        # The unary client gets this policy from the sidecar, and both compete for the same keys.
        match await self._client.begin(key, retention_ms=RETENTION_MS, on_owner_loss="retry"):
            case tenure.Attempt() as attempt:
                return KeyState("new", attempt.number, handle=attempt)
            case tenure.Completed(attempt=number, result=result):
                return KeyState("completed", number, result.decode())
            case tenure.Failed(attempt=number, error=error):
                return KeyState("failed", number, error)
            case tenure.InProgress(attempt=number):
                return KeyState("in_progress", number)
            case tenure.UnknownOutcome(attempt=number):
                return KeyState("unknown", number)

    async def complete(self, key: str, begun: KeyState, value: str) -> None:
        assert begun.handle is not None
        await begun.handle.complete(value.encode())

    async def fail(self, key: str, begun: KeyState, value: str, retryable: bool) -> None:
        assert begun.handle is not None
        await begun.handle.fail(value, retryable=retryable)

    async def record(self, key: str) -> KeyState:
        try:
            record = await self._client.get_record(key)
        except tenure.NotFound:
            return KeyState("absent")
        return to_key_state(record.state.name.lower(), record)

    async def set_switch(self, job: str, mode: str) -> str:
        switch_mode = cast(tenure.SwitchMode, mode)
        return (await self._client.set_switch(switch_mode, REASON, job=job, actor=ACTOR)).switch_id

    async def clear_switch(self, switch_id: str) -> None:
        await self._client.clear_switch(switch_id, REASON, actor=ACTOR)
