"""The snapshot benchmark, with a small state: a real follower catches up, and no session is lost."""

from __future__ import annotations

import pytest

from bench.snapshots import catch_up
from bench.snapshots.state import build_state
from sidecar.dev.state_dir import StateDir


@pytest.mark.process
async def test_follower_catches_up_through_a_snapshot(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(catch_up, "FREEING_S", 0)
    monkeypatch.setattr(catch_up, "TTL_MS", 60_000)
    folder = StateDir(tmp_path / "cluster")
    folder.open(keep=False)
    try:
        await catch_up.CatchUp(folder).measure(build_state(2_000, 200))
        assert "replaced by the leader's snapshot" in "".join(folder.log(f"n{n}").read_text() for n in (1, 2, 3))
    finally:
        folder.close(keep=False)
    assert "lost sessions: 0 of 2" in capsys.readouterr().out
