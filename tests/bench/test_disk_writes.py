"""The benchmark of disk writes, with a small state on real nodes."""

from __future__ import annotations

import sys

import pytest

from bench.snapshots import disk_writes


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_both_phases_and_the_restart_are_measured(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(disk_writes, "QUIET_S", 0)
    plan = disk_writes.Plan(kept_bytes=2_000_000, short_lived_bytes=1_000_000, result_bytes=100_000, runs=5)
    await disk_writes.DiskWrites(tmp_path, plan).measure()
    _, kept, short_lived, _, restart = capsys.readouterr().out.splitlines()
    assert kept.split()[:3] == ["kept", "2", "MB"]
    assert short_lived.split()[:3] == ["short-lived", "1", "MB"]
    assert restart.startswith("a restart takes")
