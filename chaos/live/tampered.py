"""A sidecar whose disk, wall clock and DNS lookups can be manipulated while it runs.

``python -m chaos.live.tampered serve`` works like ``tenure serve``, but reads these values from control files:

* A sync delay in milliseconds. Every fsync and every COMMIT of the log store still happens, but returns late, as on a
  slow disk. Reads and unsynced writes are not delayed.
* A wall clock offset in milliseconds, for all Python code. The monotonic clock and OpenSSL's clock are not affected.
* A DNS delay in milliseconds, for which each lookup of a name in ``DOMAIN`` blocks its thread. If the value is
  negative, the lookup then fails.
* A flag for short writes, which makes each write call write only half of its data.

A delay ends early if its value is lowered, so a very long one is a hang that ends with its fault.

The faults are patched into Python because the alternatives have drawbacks. A tracer that delays one system call also
stops the process at every other system call. A throttled block device needs root and a dedicated device. A preloaded
library would have to be compiled locally. The existing library for clocks, libfaketime, intercepts every wait in every
thread, which made nodes lose elections under load.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import socket
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import apsw
import uvloop

from chaos.live import mutants

SYNC_DELAY = "CHAOS_SYNC_DELAY_FILE"
CLOCK_OFFSET = "CHAOS_CLOCK_OFFSET_FILE"
LOOKUP_DELAY = "CHAOS_LOOKUP_DELAY_FILE"
SHORT_WRITES = "CHAOS_SHORT_WRITES_FILE"
RENEWALS = "CHAOS_PROBES_BETWEEN_RENEWALS"  # how many 100 ms probes pass between certificate checks
NUMBER = struct.Struct("<q")
DOMAIN = ".chaos.test"  # an IP address with this suffix is a host name for that address
POLL_S = 0.1


def control(variable: str) -> Callable[[], int]:
    """Return a function that reads the number in the control file that an environment variable names.

    The file is memory-mapped, because the clock offset is read very often.
    """
    with Path(os.environ[variable]).open("rb") as file:
        view = mmap.mmap(file.fileno(), NUMBER.size, access=mmap.ACCESS_READ)
    return lambda: int(NUMBER.unpack_from(view)[0])


def _block(delay_ms: Callable[[], int]) -> None:
    began_s = time.monotonic()
    while (left_s := began_s + abs(delay_ms()) / 1000 - time.monotonic()) > 0:
        threading.Event().wait(min(left_s, POLL_S))


def slow_down_syncs(delay_ms: Callable[[], int]) -> None:
    class LateConnection(apsw.Connection):
        def execute(self, sql: str, *parameters: Any) -> apsw.Cursor:  # type: ignore[override]
            cursor = super().execute(sql, *parameters)
            if sql == "COMMIT":
                _block(delay_ms)
            return cursor

    sync = os.fsync

    def late_sync(descriptor: int) -> None:
        sync(descriptor)
        _block(delay_ms)

    os.fsync = late_sync  # type: ignore[assignment]
    setattr(apsw, "Connection", LateConnection)  # noqa: B010


def offset_clock(offset_ms: Callable[[], int]) -> None:
    now_ns = time.time_ns
    time.time_ns = lambda: now_ns() + offset_ms() * 1_000_000
    time.time = lambda: time.time_ns() / 1e9


def shorten_writes(short: Callable[[], int]) -> None:
    write = os.write
    pwrite = os.pwrite

    def half(data: Any) -> Any:
        return memoryview(data)[: (len(data) + 1) // 2] if short() else data

    os.write = lambda descriptor, data: write(descriptor, half(data))
    os.pwrite = lambda descriptor, data, offset: pwrite(descriptor, half(data), offset)


def slow_down_lookups(delay_ms: Callable[[], int]) -> None:
    look_up = socket.getaddrinfo

    def late_lookup(host: Any, *arguments: Any, **options: Any) -> Any:
        if str(host).endswith(DOMAIN):
            _block(delay_ms)
            if delay_ms() < 0:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            host = host.removesuffix(DOMAIN)
        return look_up(host, *arguments, **options)

    class Loop(uvloop.Loop):  # uvloop calls the C library directly
        async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
            if str(host).endswith(DOMAIN):
                return await asyncio.to_thread(late_lookup, host, port, **options)
            return await super().getaddrinfo(host, port, **options)

    socket.getaddrinfo = late_lookup
    uvloop.Loop = Loop  # type: ignore[misc]


def main() -> None:
    if SYNC_DELAY in os.environ:
        slow_down_syncs(control(SYNC_DELAY))
    if CLOCK_OFFSET in os.environ:
        offset_clock(control(CLOCK_OFFSET))
    if LOOKUP_DELAY in os.environ:
        slow_down_lookups(control(LOOKUP_DELAY))
    if SHORT_WRITES in os.environ:
        shorten_writes(control(SHORT_WRITES))
    # import after patching, because modules may keep references to the functions
    from sidecar.cli import main as tenure
    from sidecar.server import sampler

    if probes := os.environ.get(RENEWALS):
        sampler.CERTIFICATES_EVERY = int(probes)
    mutants.apply_selected("sidecar")

    tenure()


if __name__ == "__main__":
    main()
