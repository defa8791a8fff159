"""A DNS lookup that hangs occupies one thread, and delays no other host."""

from __future__ import annotations

import asyncio
import socket
import threading
from unittest.mock import patch

import pytest

from sidecar.host import host_lookups
from sidecar.host.host_lookups import HostLookupError, HostLookups, SlowLookupError
from tests.support.name_server import name_server
from tests.support.waiting import eventually

LOOPBACK = ["127.0.0.1"]


async def test_callers_share_a_hanging_lookup_and_other_hosts_do_not_wait() -> None:
    lookups = HostLookups()
    with name_server("hangs.test") as names:
        impatient, *waiting = (asyncio.create_task(lookups.addresses("hangs.test", 60)) for _ in range(50))
        await eventually(lambda: bool(names.asked))
        impatient.cancel()
        assert await lookups.addresses("works.test", 60) == await lookups.addresses("works.test", 60) == LOOPBACK
        names.answer = socket.gaierror(socket.EAI_NONAME, "no such host")
    errors = await asyncio.gather(*waiting, return_exceptions=True)
    assert set(map(str, errors)) == {"the DNS lookup of hangs.test failed: no such host"}
    assert names.asked == ["hangs.test", "works.test", "works.test"]


@pytest.mark.parametrize(("code", "known"), [(socket.EAI_AGAIN, LOOPBACK), (socket.EAI_NONAME, [])])
async def test_only_an_answer_replaces_the_last_known(code: int, known: list[str]) -> None:
    lookups = HostLookups()
    with name_server() as names:
        await lookups.addresses("h.test", 60)
        names.answer = socket.gaierror(code, "failed")
        with pytest.raises(HostLookupError):
            await lookups.addresses("h.test", 60)
    assert lookups.last_known("h.test") == known


async def test_endless_lookup_is_repeated_in_bounded_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_lookups, "RESTART_AFTER_S", 0)
    lookups = HostLookups()
    before = set(threading.enumerate())
    with name_server("h.test") as names:
        for _ in range(20):
            with pytest.raises(SlowLookupError):
                await lookups.addresses("h.test", 0)
        assert len(set(threading.enumerate()) - before) == host_lookups.THREADS_PER_HOST_MAX

        names.hangs.add("repaired.test")
        first = asyncio.create_task(lookups.addresses("repaired.test", 60))
        await eventually(lambda: "repaired.test" in names.asked)
        names.hangs.clear()
        assert await lookups.addresses("repaired.test", 60) == await first == LOOPBACK


async def test_lack_of_threads_fails_one_lookup() -> None:
    lookups = HostLookups()
    with name_server():
        with patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread")):
            assert await lookups.addresses("::1", 60) == ["::1"]
            with pytest.raises(HostLookupError, match="can't start new thread"):
                await lookups.addresses("h.test", 60)
        assert await lookups.addresses("h.test", 60) == LOOPBACK
