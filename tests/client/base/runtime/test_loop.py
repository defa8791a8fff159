"""The I/O thread."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import Mock

import pytest
from tenure._base.runtime import loop
from tenure._base.runtime.scopes import BlockScope

from tests.support.waiting import eventually


async def test_io_thread_logs_are_written_by_another_thread(monkeypatch):
    writers = {}
    log = logging.getLogger("tenure")
    handler = Mock(level=0, handle=lambda record: writers.update({record.msg: threading.current_thread().name}))
    monkeypatch.setattr(log, "handlers", [handler])
    loop.current().post(log.critical, "from the I/O thread")
    await eventually(lambda: "from the I/O thread" in writers)
    assert writers["from the I/O thread"] == "tenure-log"


@contextmanager
def open_blocks(count: int) -> Iterator[None]:
    scopes = [BlockScope("a block") for _ in range(count)]
    for scope in scopes:
        scope.enter()
    try:
        yield
    finally:
        for scope in scopes:
            scope.exit(None)


@pytest.mark.parametrize(("blocks", "is_held"), [(1, False), (2, True)])
async def test_only_concurrent_blocks_start_calls_together(monkeypatch, blocks, is_held):
    # Without checks for stalls, only the end of the iteration can start a held call.
    monkeypatch.setattr(loop.IOThread, "watch_for_stalls", lambda self: None)
    io_thread = loop.IOThread()
    started = []

    async def start() -> None:
        started.append(True)

    monkeypatch.setattr(loop, "current", lambda: io_thread)
    with open_blocks(blocks):
        done, _ = io_thread.submit(start)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), io_thread.loop).result(10)
        assert started == ([] if is_held else [True])
        await asyncio.wait_for(done, 10)
    await asyncio.to_thread(io_thread.end)


async def test_blocked_loop_still_starts_held_calls():
    started = threading.Event()

    async def start() -> None:
        started.set()

    with open_blocks(2):
        loop.current().run(lambda: asyncio.sleep(0))  # Entering the blocks has woken the I/O thread.
        done, _ = loop.current().submit(start)
        assert started.wait(10)
        await done
