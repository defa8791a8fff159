"""The CPU quota stops a busy process, lets it continue, and leaves nothing behind."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.cpu_limit import CpuLimit, read_cpu_seconds
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]


@pytest.fixture
def busy() -> Iterator[int]:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        yield process.pid
        process.kill()


def is_stopped(pid: int) -> bool:
    return "State:\tT" in Path(f"/proc/{pid}/status").read_text()


def test_signals_stop_and_resume_a_busy_process(busy: int) -> None:
    with CpuLimit(0.05, use_cgroups=False) as limit:
        limit.add(busy)
        wait_until(lambda: is_stopped(busy))
        used_s = read_cpu_seconds(busy)
        wait_until(lambda: read_cpu_seconds(busy) > used_s + 0.01)
        wait_until(lambda: is_stopped(busy))
    assert not is_stopped(busy)


def test_process_returns_to_its_own_cgroup(busy: int) -> None:
    groups = Path(f"/proc/{busy}/cgroup")
    before = groups.read_text()
    with CpuLimit(0.05) as limit:
        if limit.method != "cgroup":
            pytest.skip("needs a writable cgroup")
        limit.add(busy)
        assert groups.read_text() != before
    assert groups.read_text() == before
