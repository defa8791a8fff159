"""Output that nobody reads holds up nobody, and does not fill the memory."""

from __future__ import annotations

import os

from sidecar.cli.terminal.outlet import BYTES_MAX, NonBlockingOutput

LINE = b"x" * 1_000 + b"\n"


def test_unread_output_is_bounded_and_keeps_newest() -> None:
    there, here = os.pipe()
    outlet = NonBlockingOutput(here)
    written = 0
    while written < 10 * BYTES_MAX:
        written += outlet.write(LINE)
    outlet.write(b"the end\n")
    assert outlet.full
    assert not outlet.drain(0)
    heard = b""
    while not heard.endswith(b"the end\n"):
        heard += os.read(there, 65_536)
    assert len(heard) < 2 * BYTES_MAX
    assert b" bytes of output were dropped because they were not read\n" in heard
    assert outlet.drain(10)
    assert not outlet.full
    os.close(there)


def test_closed_reader_is_not_an_error() -> None:
    there, here = os.pipe()
    outlet = NonBlockingOutput(here)
    os.close(there)
    outlet.write(LINE)
    assert outlet.drain(10)


def test_nonblocking_descriptor_receives_all_output() -> None:
    """Somebody else has made it non-blocking, as node does with its terminal."""
    there, here = os.pipe()
    os.set_blocking(here, False)
    outlet = NonBlockingOutput(here)
    for _ in range(200):
        outlet.write(LINE)
    heard = b""
    while len(heard) < 200 * len(LINE):
        heard += os.read(there, 65_536)
    assert heard == 200 * LINE
    os.close(there)
