"""Notes the failures of a run's GET requests, which are free, so that `patient` can wait them out (not_now.py)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any


class Read:
    """One try of a GET, and then the body of its response. ``failed`` has the URLs whose last try has failed."""

    def __init__(self, failed: set[str], url: str) -> None:
        self._failed = failed
        self._url = url
        self._body: Any = None
        failed.discard(url)

    @contextmanager
    def noting_errors(self) -> Iterator[None]:
        try:
            yield
        except (Exception, asyncio.CancelledError):  # A caller's timeout cancels the request.
            self._failed.add(self._url)
            raise

    def receive(self, response: Any) -> None:
        """Note a server's error, and stand in for the body, which can still time out or be cut off."""
        if response.status_code >= 500 or response.status_code == 408:
            self._failed.add(self._url)
        self._body = response.stream
        response.stream = self

    def __iter__(self) -> Iterator[bytes]:
        with self.noting_errors():
            yield from self._body

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with self.noting_errors():
            async for chunk in self._body:
                yield chunk

    def close(self) -> None:
        self._body.close()

    async def aclose(self) -> None:
        await self._body.aclose()
