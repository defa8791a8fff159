"""Helpers for all benchmark commands: option parsing, checks of the machine, and graceful shutdown."""

from __future__ import annotations

import argparse
import asyncio
import re
import signal
import sys
import tempfile
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import psutil
import uvloop

from bench.schedulers import NotMeasured

EXIT_FAILED = 1
EXIT_SIGNALLED = 130
BUSY_PERCENT = 10


def comma_separated(known: Sequence[str]) -> Callable[[str], list[str]]:
    """Return an argparse type for a comma-separated list of distinct names from ``known``."""

    def parse(text: str) -> list[str]:
        names = text.split(",")
        if unknown := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(f"unknown name {', '.join(unknown)}: choose from {', '.join(known)}")
        if len(set(names)) < len(names):
            raise argparse.ArgumentTypeError(f"{text} contains a duplicate")
        return names

    return parse


def at_least(least: int) -> Callable[[str], int]:
    """Return an argparse type for an integer that is ``least`` or greater."""

    def parse(text: str) -> int:
        if not text.lstrip("-").isdecimal() or int(text) < least:
            raise argparse.ArgumentTypeError(f"{text} is not an integer of at least {least}")
        return int(text)

    return parse


def pattern(text: str) -> re.Pattern[str]:
    """Parse a regular expression, as an argparse type."""
    try:
        return re.compile(text)
    except re.error as why:
        raise argparse.ArgumentTypeError(f"{text} is not a regular expression: {why}") from None


def checkout(text: str) -> Path:
    """Parse the directory of another checkout of Tenure, as an argparse type."""
    folder = Path(text).resolve()
    if not all((folder / part).is_dir() for part in ("sidecar", "clients/python/src/tenure")):
        raise argparse.ArgumentTypeError(
            f"{text} is not a checkout of Tenure. Create one: git worktree add FOLDER COMMIT"
        )
    return folder


def parse_options(parser: argparse.ArgumentParser, arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments. Exit with status 2 if they are invalid or the temporary directory is not on a disk."""
    options = parser.parse_args(arguments)
    try:
        require_disk(Path(tempfile.gettempdir()))
    except NotMeasured as why:
        parser.error(str(why))
    return options


def require_disk(folder: Path) -> None:
    """Raise ``NotMeasured`` if the directory is on an in-memory file system."""
    mounts = {Path(each.mountpoint): each.fstype for each in psutil.disk_partitions(all=True)}
    kind = next((mounts[parent] for parent in (folder.resolve(), *folder.resolve().parents) if parent in mounts), "")
    if kind in ("tmpfs", "ramfs"):
        raise NotMeasured(f"{folder} is in memory, but the servers must write to disk: set TMPDIR, e.g. to /var/tmp")


async def check_cpu_load() -> list[str]:
    """Sample CPU usage for a second. Return a warning if other processes use enough CPU to distort the results."""
    psutil.cpu_percent()
    await asyncio.sleep(1)
    used = psutil.cpu_percent()
    text = f"other processes used {used:.0f} % of the CPU just before the run, so the results may be worse"
    return [text] if used > BUSY_PERCENT else []


def run_until_signal(measuring: Coroutine[Any, Any, None]) -> bool:
    """Run the coroutine until it finishes or a termination signal cancels it. Return True if a signal arrived.

    The cancelled coroutine stops the processes that it started. Further signals are ignored, even after this function
    returns, so that the caller can still print the results.
    """
    signalled = False

    async def run() -> None:
        task = asyncio.current_task()
        loop = asyncio.get_running_loop()
        assert task is not None

        def cancel() -> None:
            task.cancel()
            print(
                "stopping the benchmark's processes", file=sys.stderr, flush=True
            )  # servers may take a few seconds to stop

        def stop(*_: object) -> None:
            nonlocal signalled
            if not signalled:
                signalled = True
                loop.call_soon_threadsafe(cancel)

        numbers = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores SIGHUP; leave it ignored
            numbers.append(signal.SIGHUP)
        before = {number: signal.signal(number, stop) for number in numbers}
        try:
            await measuring
        finally:
            if not signalled:
                for number, handler in before.items():
                    signal.signal(number, handler)

    try:
        uvloop.run(run())
    except asyncio.CancelledError:
        if not signalled:
            raise
    return signalled
