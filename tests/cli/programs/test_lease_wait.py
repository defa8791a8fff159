"""``tenure lock --wait`` waits as long as it was told: for a sidecar, through an outage, and for a switch."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import tenure

from tests.cli.console import Console
from tests.cli.programs.test_lock import WAIT_S, address, start
from tests.cli.programs.test_worker import environment
from tests.support import sidecars
from tests.support.waiting import wait_until

__all__ = ["address"]

pytestmark = pytest.mark.process


@contextmanager
def locking(address: str, log: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    command = [*options, "--tenant", "default", "--", "sh", "-c", "echo leading; exec sleep 600"]
    with log.open("w") as output, start(environment(address), command, stdout=output, stderr=output) as lock:
        try:
            yield lock
        finally:
            lock.kill()


def wait_for_text(log: Path, text: str) -> None:
    wait_until(lambda: text in log.read_text(), WAIT_S)


def test_wait_for_missing_sidecar_ends(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with locking(f"unix:{tmp_path}/s", log, "poller", "--wait", "1") as lock:
        assert lock.wait(WAIT_S) == 4
    assert "not acquired within 1 s" in log.read_text()


def test_lost_quorum_is_named(tmp_path: Path) -> None:
    nodes = sidecars.three(tmp_path)
    survivor = nodes["n1"]
    log = tmp_path / "log"
    try:
        for node in nodes.values():
            node.start()
        asyncio.run(sidecars.all_ready(list(nodes.values())))
        nodes["n2"].kill()
        nodes["n3"].kill()
        for wait in ("0", "4s"):
            with locking(survivor.address, log, "poller", "--wait", wait) as lock:
                assert lock.wait(WAIT_S) == 4
            assert "n1 has no quorum, because it cannot reach n2, n3 [NO_LEADER]" in log.read_text()
            assert "start the sidecar" not in log.read_text()
    finally:
        for node in nodes.values():
            node.kill()


def test_late_sidecar_is_awaited_and_kill_obeyed(tmp_path: Path) -> None:
    node = sidecars.one(tmp_path)
    log = tmp_path / "log"
    with locking(node.address, log, "poller", "--wait", "forever") as lock:
        wait_for_text(log, "waiting for the sidecar")
        node.start()
        try:
            wait_for_text(log, "leading")
            assert "nobody leads now" in Console(node.address, "default", tmp_path).tenure("kill poller").text
            assert lock.wait(WAIT_S) == 76
        finally:
            node.kill()


@pytest.mark.parametrize("obstacle", ["holder", "switch"])
def test_wait_survives_a_lost_session(tmp_path: Path, obstacle: str) -> None:
    node = sidecars.one(tmp_path)
    log = tmp_path / "log"
    console = Console(node.address, "default", tmp_path)
    node.start()
    try:
        asyncio.run(node.ready())
        with tenure.connect_sync(node.address, ttl_ms=120_000, disconnect_grace_ms=120_000) as client:
            lease = client.acquire("poller")
            if obstacle == "switch":
                console.tenure("pause poller")
            with locking(node.address, log, "poller", "--wait", "forever", "--ttl", "4"):
                wait_until(lambda: client.get_lease("poller").waiter_count or "by switch" in log.read_text(), WAIT_S)
                # This session outlasts that of the lock, so its end shows that the outage was long enough.
                with tenure.connect_sync(node.address, ttl_ms=7_000) as witness:
                    witnessed = witness.acquire("witness")
                    node.kill()
                    wait_until(lambda: not witnessed.valid, WAIT_S)
                    node.start()
                    asyncio.run(node.ready())
                assert "leading" not in log.read_text()
                lease.release()
                if obstacle == "switch":
                    console.tenure("resume poller --reason fixed")
                wait_for_text(log, "leading")
    finally:
        node.kill()


def test_standby_does_not_start_during_a_pause(address: str, tmp_path: Path) -> None:
    log = tmp_path / "log"
    console = Console(address, "default", tmp_path)
    with tenure.connect_sync(address) as client:
        lease = client.acquire("poller")
        with locking(address, log, "poller", "--wait", "forever"):
            wait_until(lambda: client.get_lease("poller").waiter_count, WAIT_S)
            console.tenure("pause poller")
            lease.release()
            wait_for_text(log, "stopped by switch")
            assert not client.get_lease("poller").holders
            console.tenure("kill poller")
            with locking(address, tmp_path / "brief", "poller", "--wait", "1") as brief:
                assert brief.wait(WAIT_S) == 75
            assert "leading" not in log.read_text()
            console.tenure("resume poller --reason fixed")
            wait_for_text(log, "leading")
