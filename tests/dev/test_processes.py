"""Children of the supervisor: groups of their own, ended for certain, also when the supervisor is killed."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from sidecar.dev.processes import Process, last_error
from tests.support.processes import alive
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

SLEEP = [sys.executable, "-c", "import time; print('up', flush=True); time.sleep(600)"]
STUBBORN = [
    sys.executable, "-c",
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('up', flush=True); time.sleep(600)",
]  # fmt: skip


def process(folder: Path, command: list[str], ended: list[str]) -> Process:
    return Process("child", command, {}, folder / "child.log", lambda each: ended.append(each.name))


async def test_process_can_be_killed_and_restarted(tmp_path: Path) -> None:
    ended: list[str] = []
    child = process(tmp_path, SLEEP, ended)
    await child.start()
    await eventually(lambda: child.log_tail() == "up")
    first = child.pid
    assert os.getpgid(first) == first
    await child.kill()
    await eventually(lambda: ended == ["child"])
    assert child.killed
    assert child.exit_status == -signal.SIGKILL
    await child.start()
    assert child.running
    assert not child.killed
    await child.stop(grace_s=5)
    assert not alive(child.pid)
    assert child.exit_status == -signal.SIGTERM


async def test_process_ignoring_sigterm_is_killed(tmp_path: Path) -> None:
    child = process(tmp_path, STUBBORN, [])
    await child.start()
    await eventually(lambda: child.log_tail() == "up")
    await child.stop(grace_s=0.2)
    assert child.exit_status == -signal.SIGKILL


async def test_normal_exit_is_not_reported_as_killed(tmp_path: Path) -> None:
    ended: list[str] = []
    child = process(tmp_path, [sys.executable, "-c", "print('no such luck'); raise SystemExit(3)"], ended)
    await child.start()
    await eventually(lambda: ended == ["child"])
    assert (child.killed, child.exit_status, child.log_tail(1)) == (False, 3, "no such luck")


@pytest.mark.parametrize("own", ["", "setsid"])
async def test_descendants_end_with_the_process(tmp_path: Path, own: str) -> None:
    """Also in a session of its own."""
    ended: list[str] = []
    child = process(tmp_path, ["/bin/sh", "-c", f"{own} sleep 600 & echo $!"], ended)
    await child.start()
    await eventually(lambda: ended == ["child"])
    await eventually(lambda: not alive(int(child.log_tail())))


async def test_settings_of_the_user_do_not_reach_the_children(tmp_path: Path) -> None:
    os.environ["TENURE_NODE_ID"] = "mine"
    try:
        ended: list[str] = []
        child = process(tmp_path, [sys.executable, "-c", "import os; print(os.environ.get('TENURE_NODE_ID'))"], ended)
        await child.start()
        await eventually(lambda: bool(ended))
        assert child.log_tail() == "None"
    finally:
        del os.environ["TENURE_NODE_ID"]


def start(script: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE)


async def test_children_die_with_a_supervisor_that_is_killed(tmp_path: Path) -> None:
    script = f"""
import asyncio
from pathlib import Path
from sidecar.dev.processes import Process, last_error

async def main():
    child = Process("child", {STUBBORN!r}, {{}}, Path({str(tmp_path / "child.log")!r}), lambda each: None)
    await child.start()
    while child.log_tail() != "up":
        await asyncio.sleep(0.01)
    print(child.pid, flush=True)
    await asyncio.sleep(600)

asyncio.run(main())
"""
    supervisor = start(script)
    assert supervisor.stdout is not None
    pid = int(await asyncio.to_thread(supervisor.stdout.readline))
    assert alive(pid)
    supervisor.kill()
    supervisor.wait()
    supervisor.stdout.close()
    await eventually(lambda: not alive(pid))


def test_last_error_is_extracted_from_log() -> None:
    log = [
        '{"level": "info", "event": "serving"}',
        '{"level": "critical", "event": "the node failed", "error": "disk full"}',
        '{"level": "info", "event": "stopped"}',
    ]
    assert last_error("\n".join(log)) == "the node failed disk full"
    log[1] = '{"level": "error", "event": "unhandled", "exception": "Traceback\\n  a line\\nValueError: no"}'
    assert last_error("\n".join(log)) == "unhandled ValueError: no"
    assert last_error("Traceback\nValueError: no") == "ValueError: no"
    assert last_error('[1]\n"x"') == '"x"'
    assert last_error("") == ""
