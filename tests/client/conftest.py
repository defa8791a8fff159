"""Folders with short names (a unix socket's path has room for some 100 bytes), and sidecars to talk to."""

from __future__ import annotations

import asyncio
import dataclasses
import signal
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import tenure
from tenure._base.runtime import forks
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Session
from tenure.v1 import session_pb2

from tests.client.double import Double, double
from tests.client.session_helpers import attached_session
from tests.client.timed import Clock
from tests.support import sidecars
from tests.support.sidecars import Process, all_ready, one, three


@pytest.fixture
def folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="tn-") as name:
        yield Path(name)


@pytest.fixture
async def server(folder: Path) -> AsyncIterator[Double]:
    async with double(folder) as running:
        yield running


@pytest.fixture
async def nodes(folder: Path) -> AsyncIterator[list[Process]]:
    """Three real sidecars, ready."""
    processes = list(three(folder).values())
    try:
        for process in processes:
            process.start()
        await all_ready(processes)
        yield processes
    finally:
        for process in processes:
            if process.process is not None:
                process.process.send_signal(signal.SIGCONT)
            process.kill()


@pytest.fixture
async def sidecar(folder: Path) -> AsyncIterator[Process]:
    async with sidecars.running(folder) as running:
        yield running


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """Start one sidecar for all tests of a module, and yield its address."""
    with tempfile.TemporaryDirectory(prefix="tn-") as folder:
        process = one(Path(folder))
        process.start()
        try:
            asyncio.run(process.ready())
            yield process.address
        finally:
            process.kill()


@pytest.fixture
async def client(address: str) -> AsyncIterator[tenure.Client]:
    async with tenure.connect(address) as opened:
        yield opened


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def connection(folder, clock):
    """Return a connection that has a session, but no socket and no timer."""
    options = tenure.connect([f"unix:{folder}/{name}" for name in "ab"], switch_staleness=5)._options
    made = Connection(dataclasses.replace(options, clock=clock))
    forks.clients.discard(made)
    made.session = attached_session(clock)
    made._carried = made.session
    made.switches.update(made.session, session_pb2.SwitchesChanged())
    yield made
    # A task on the shared I/O thread would otherwise keep retrying during later tests.
    made._closed = True
    for task in list(made._background):
        if not task.get_loop().is_closed():
            task.get_loop().call_soon_threadsafe(task.cancel)


@pytest.fixture
def impatient(monkeypatch):
    """Shorten the waits that last a TTL. The session keeps its real TTL, so that a busy machine cannot expire it."""
    monkeypatch.setattr(Session, "ttl_s", 0.2)
    for name in ("leaders.BACKOFF_S", "leaders.POLL_S", "terms.POLL_S", "terms.STANDBY_POLL_S"):
        monkeypatch.setattr(f"tenure._election.{name}", 0.01)
