"""A DNS lookup that hangs occupies one thread, and delays no other host."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any

import pytest

from sidecar.duties.host_lookups import HostLookups
from tests.support.waiting import eventually


async def test_callers_share_a_hanging_lookup_and_other_hosts_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    answer = threading.Event()

    def getaddrinfo(host: str, *_: Any, **__: Any) -> list[tuple[Any, ...]]:
        asked.append(host)
        if host == "hangs":
            answer.wait(60)
            raise socket.gaierror("no such host")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    lookups = HostLookups()
    impatient, *waiting = (asyncio.create_task(lookups.addresses("hangs")) for _ in range(50))
    await eventually(lambda: bool(asked))
    impatient.cancel()
    assert await lookups.addresses("works") == await lookups.addresses("works") == ["127.0.0.1"]
    answer.set()
    assert {type(each) for each in await asyncio.gather(*waiting, return_exceptions=True)} == {socket.gaierror}
    assert asked == ["hangs", "works", "works"]
