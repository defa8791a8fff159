"""Idempotency keys: an attempt at a key, and the states of a key. _durable/ has the protocol behind them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from tenure._base.durations import Seconds
from tenure._base.serialization import JsonSerializer, Serializer
from tenure._session.records.attempts import AttemptState

__all__ = ["JsonSerializer", "Serializer"]  # The package and the client import them from here.

InDoubt = Literal["raise", "repeat"] | Callable[..., Any]
OwnerLoss = Literal["retry", "unknown"]
ErrorOutcome = Literal["in_doubt", "not_done"]
Classify = Callable[[BaseException], ErrorOutcome | None]


@dataclass(frozen=True, slots=True)
class InProgress:
    """The result of `Client.begin` when another attempt is still running at the end of the wait."""

    key: str
    attempt: int
    owner_session_id: str


@dataclass(frozen=True, slots=True)
class Completed:
    """The result of `Client.begin` for a completed key. ``result`` is kept until ``expires_ms``, in cluster time."""

    key: str
    attempt: int
    result: bytes
    expires_ms: int


@dataclass(frozen=True, slots=True)
class Failed:
    """The result of `Client.begin` for a key that failed permanently with ``error``.

    If ``took_effect`` is true, the work succeeded, but its result could not be stored.
    """

    key: str
    attempt: int
    error: str
    expires_ms: int
    took_effect: bool = False


@dataclass(frozen=True, slots=True)
class UnknownOutcome:
    """The result of `Client.begin` for an effect that may or may not have happened.

    The key stays blocked until someone records the real outcome with ``tenure dedup resolve``.
    """

    key: str
    attempt: int
    # The error that left the outcome unknown. Empty if the session of the attempt's owner was lost instead.
    error: str = ""


class Attempt:
    """The exclusive right to do the work of an idempotency key. The caller must end it with `complete` or `fail`.

    The key and the attempt number are fixed, even if the arguments that they came from change later. `Client.close`
    waits for an open attempt as long as the task or thread that began it is alive.
    """

    def __init__(self, state: AttemptState) -> None:
        self._state = state

    @property
    def key(self) -> str:
        return self._state.key

    @property
    def number(self) -> int:
        """The attempt number: 1 for the first attempt at this key, and one more for each retry."""
        return self._state.number

    async def complete(self, result: bytes = b"", *, timeout: Seconds | None = None) -> None:
        """Store the result, which is at most 900,000 bytes. Repeating the call with the same result is harmless.

        Raises:

        * AttemptStale if this is no longer the running attempt.
        * StaleToken if the ``fence`` lease is no longer held.
        * RecordMismatch if the attempt was already completed with another result.
        * TooLarge if the result is too large. The attempt then stays open.
        * SessionLost or Indefinite if the session ended first.
        """
        await self._state.complete(result, timeout)

    async def fail(self, error: str = "", *, retryable: bool, timeout: Seconds | None = None) -> None:
        """End the attempt without a result.

        If ``retryable`` is true, the key is freed for another attempt. Otherwise later calls receive the stored error.
        """
        await self._state.fail(error, retryable, timeout)

    def begun_by(self, owner: object) -> bool:
        """Return whether this task or thread began the attempt, and has not started to end it."""
        return self._state.begun_by(owner)

    @property
    def at_work(self) -> bool:
        """True if the attempt is being ended, or its owner is still alive to end it."""
        return self._state.at_work

    def __repr__(self) -> str:
        return repr(self._state)


class SyncAttempt:
    """An `Attempt` for threads, whose methods block."""

    def __init__(self, attempt: Attempt) -> None:
        self._state = state_of(attempt)

    @property
    def key(self) -> str:
        return self._state.key

    @property
    def number(self) -> int:
        return self._state.number

    def complete(self, result: bytes = b"", *, timeout: Seconds | None = None) -> None:
        """See `Attempt.complete`."""
        self._state.connection.io_thread.run(lambda: self._state.complete(result, timeout))

    def fail(self, error: str = "", *, retryable: bool, timeout: Seconds | None = None) -> None:
        """See `Attempt.fail`."""
        self._state.connection.io_thread.run(lambda: self._state.fail(error, retryable, timeout))

    def __repr__(self) -> str:
        return repr(self._state)


Known = InProgress | Completed | Failed | UnknownOutcome
BeginResult = Attempt | Known
SyncBeginResult = SyncAttempt | Known


def state_of(attempt: Attempt | SyncAttempt) -> AttemptState:
    return attempt._state
