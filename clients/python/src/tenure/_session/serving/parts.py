"""The interface through which election and jobs attach to `Serving`."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from typing import Any

from tenure._session.connection.session import Feed, Session
from tenure.v1 import election_pb2


class Part(Feed, ABC):
    """The functions of one kind that a client serves. Any thread may read the properties, and call `runs_in`."""

    # True if closing the client would let another replica act beside a function that is still running.
    must_end_before_close = False

    @property
    @abstractmethod
    def has_functions(self) -> bool: ...

    @property
    @abstractmethod
    def running(self) -> list[str]:
        """The names of the functions that have not ended."""

    @property
    def busy(self) -> bool:
        """True if it has work that needs the session even after `work` has returned."""
        return False

    @abstractmethod
    def runs_in(self, task: asyncio.Task[Any]) -> bool: ...

    @abstractmethod
    def needs_switches(self, session: Session) -> bool: ...

    def check_switches(self) -> None: ...

    @abstractmethod
    def check_stalls(self) -> list[election_pb2.Stall]: ...

    # ---- one call of `work`, in order ----------------------------------------------------------------------------

    def reset(self) -> None: ...

    @abstractmethod
    def start(self) -> None: ...

    def hand_over(self, at_once: bool, spent_s: float) -> None:
        """The process is ending, and has already spent ``spent_s`` of its time for that."""

    def stop(self) -> None:
        """A shutdown is requested."""

    def begin_shutdown(self) -> None: ...

    @abstractmethod
    async def drain(self, deadline: float) -> None:
        """Let the functions finish until ``deadline``, on the event loop's clock."""

    def cancel(self, cause: str) -> None: ...

    @abstractmethod
    async def wait_until_stopped(self, timeout: float) -> None: ...

    async def flush(self) -> None:
        """Send the last messages."""

    def end_shutdown(self) -> None: ...
