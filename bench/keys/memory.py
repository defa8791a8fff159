"""Limits and measures the memory of servers. This needs Linux."""

from __future__ import annotations

import contextlib
import os
import re
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from bench.schedulers import NotMeasured

CGROUPS = Path("/sys/fs/cgroup/memory")
EMPTY_WITHIN_S = 10.0


@contextlib.contextmanager
def limit_memory(limit_mb: int) -> Iterator[tuple[str, ...]]:
    """Create a cgroup below this process's own. Yield the words that run a command in it, or none for a limit of 0."""
    if not limit_mb:
        yield ()
        return
    own = re.search(r"^\d+:memory:/(.*)$", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    if own is None or not os.access(CGROUPS / own[1], os.W_OK):
        raise NotMeasured("a memory limit needs a writable cgroup v1: run as root, or pass --memory-mb 0")
    group = Path(tempfile.mkdtemp(prefix="tenure-", dir=CGROUPS / own[1]))
    try:
        (group / "memory.limit_in_bytes").write_text(str(limit_mb * 1_000_000))
        (group / "memory.swappiness").write_text("0")
        yield "/bin/sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")
    finally:
        deadline_s = time.monotonic() + EMPTY_WITHIN_S
        while (group / "cgroup.procs").read_text() and time.monotonic() < deadline_s:
            time.sleep(0.05)  # The children of a server are still exiting.
        group.rmdir()


def list_files(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file()]


def drop_cached(directory: Path) -> None:
    """Evict a directory's files from the page cache. Pages that another cgroup has read would be free for a server."""
    for path in list_files(directory):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def read_own_mb(pid: int) -> float:
    """Return a process's anonymous and shared memory, which the kernel cannot evict. Return 0 if it has exited."""
    return _sum_mb(f"/proc/{pid}/status", "Rss")


def read_family_mb(pid: int) -> float:
    """Like ``read_own_mb``, with the process's children. It counts their shared pages once, and is much slower."""
    family = [pid, *(child.pid for child in psutil.Process(pid).children())]
    return sum(_sum_mb(f"/proc/{each}/smaps_rollup", "Pss_") for each in family)


def _sum_mb(path: str, prefix: str) -> float:
    try:
        text = Path(path).read_text()
    except OSError:
        return 0.0
    return sum(map(int, re.findall(rf"^{prefix}(?:Anon|Shmem):\s*(\d+)", text, re.MULTILINE))) * 1024 / 1e6
