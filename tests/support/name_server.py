"""A fake resolver for the names in ``.test``, whose lookups a test can hold up or fail."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch


class NameServer:
    def __init__(self) -> None:
        self.asked: list[str] = []
        self.answer: str | OSError = "127.0.0.1"
        self.hangs: set[str] = set()  # the names whose new lookups wait for ``released``
        self.released = threading.Event()
        self._real = socket.getaddrinfo

    def __call__(self, host: Any, *arguments: Any, **options: Any) -> Any:
        if str(host).endswith(".test"):
            hangs, released = host in self.hangs, self.released
            self.asked.append(host)
            if hangs:
                released.wait()
            if isinstance(self.answer, OSError):
                raise self.answer
            host = self.answer
        return self._real(host, *arguments, **options)

    def release_running(self) -> None:
        """End the lookups that hang now. Later ones hang again."""
        running, self.released = self.released, threading.Event()
        running.set()


@contextlib.contextmanager
def name_server(*hangs: str) -> Iterator[NameServer]:
    server = NameServer()
    server.hangs.update(hangs)
    with patch.object(socket, "getaddrinfo", server):
        try:
            yield server
        finally:
            server.released.set()
