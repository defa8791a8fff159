"""The launcher's support for faults: power loss, and altered clocks, syncs and names."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest
import uvloop

from chaos.live import tampered
from chaos.live.fault_kinds import HANG_MS
from chaos.live.launcher import OwnDisks
from sidecar.dev.state_dir import StateDir


@pytest.mark.process
async def test_power_cut_keeps_only_synced_data(tmp_path: Path) -> None:
    if problem := OwnDisks.missing():
        pytest.skip(problem)
    folder = StateDir(tmp_path / "cluster")
    folder.root.mkdir()
    disks = OwnDisks(folder, ["n1"])
    await disks.open()
    try:
        for name, synced in (("synced", True), ("written", False)):
            descriptor = os.open(disks.data("n1") / name, os.O_WRONLY | os.O_CREAT)
            os.write(descriptor, b"x" * 4_096)
            if synced:
                os.fsync(descriptor)
            os.close(descriptor)
        disks.lose_power("n1")
        with pytest.raises(OSError):  # of whatever kind: the disk is gone
            os.listdir(disks.data("n1"))
            (disks.data("n1") / "more").write_bytes(b"x")
        await disks.power_up("n1")
        left = {name: (disks.data("n1") / name).stat().st_size for name in ("synced", "written")
                if (disks.data("n1") / name).exists()}  # fmt: skip
        assert left.pop("synced") == 4_096
        assert left.get("written", 0) == 0
    finally:
        await disks.close()


def test_dns_fault_hangs_or_fails_only_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uvloop, "Loop", uvloop.Loop)  # put back afterwards
    monkeypatch.setattr(socket, "getaddrinfo", socket.getaddrinfo)
    name = f"127.0.0.1{tampered.DOMAIN}"
    delays_ms = [HANG_MS, HANG_MS, 0]
    tampered.slow_down_lookups(lambda: delays_ms.pop(0) if len(delays_ms) > 1 else delays_ms[0])
    assert socket.getaddrinfo(name, 80) == socket.getaddrinfo("127.0.0.1", 80)
    assert delays_ms == [0], "the lookup lasts until the fault ends"
    delays_ms[0] = -1
    loop = uvloop.new_event_loop()
    try:
        assert loop.run_until_complete(loop.getaddrinfo("127.0.0.1", 80, type=socket.SOCK_STREAM))
        with pytest.raises(socket.gaierror):
            loop.run_until_complete(loop.getaddrinfo(name, 80, type=socket.SOCK_STREAM))
    finally:
        loop.close()
