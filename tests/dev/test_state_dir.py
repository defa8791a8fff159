"""The state folder of a development cluster: one owner, nothing wiped that is not ours, nothing left behind."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import SOCKET_DIR_BYTES_MAX, StateDir


def test_second_owner_is_rejected_with_first_pid(tmp_path: Path) -> None:
    first = StateDir(tmp_path / "dev")
    second = StateDir(tmp_path / "dev")
    first.open(keep=False)
    with pytest.raises(DevError, match=rf"already runs in .*dev \(process {os.getpid()}\): stop it, or"):
        second.open(keep=False)
    first.close(keep=False)
    second.open(keep=False)
    second.close(keep=False)


def test_directory_is_removed_unless_keep_is_set(tmp_path: Path) -> None:
    folder = StateDir(tmp_path / ".tenure" / "dev")
    folder.open(keep=False)
    (folder.data("n1")).mkdir()
    folder.close(keep=True)
    assert folder.data("n1").is_dir()
    folder.open(keep=True)
    assert folder.data("n1").is_dir()
    folder.close(keep=False)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.process
def test_fresh_start_wipes_leftovers_of_killed_run(tmp_path: Path) -> None:
    """The lock of a process that was killed is free, whatever the lock file says."""
    root = tmp_path / "dev"
    script = f"""
import os, signal
from pathlib import Path
from sidecar.dev.state_dir import StateDir
folder = StateDir(Path({str(root)!r}))
folder.open(keep=False)
folder.ledger.touch()
os.kill(os.getpid(), signal.SIGKILL)
"""
    subprocess.run([sys.executable, "-c", script], check=False)
    folder = StateDir(root)
    assert folder.ledger.exists()
    folder.open(keep=False)
    assert not folder.ledger.exists()
    folder.close(keep=False)


@pytest.mark.parametrize("keep", [False, True])
def test_unrelated_directory_is_not_wiped(tmp_path: Path, keep: bool) -> None:
    root = tmp_path / "precious"
    root.mkdir()
    (root / "thesis.txt").touch()
    folder = StateDir(root)
    with pytest.raises(DevError, match="is not a development cluster's directory"):
        folder.open(keep=keep)
    assert os.listdir(root) == ["thesis.txt"]


@pytest.mark.parametrize("temporary", ["", "x" * SOCKET_DIR_BYTES_MAX])
def test_sockets_move_to_short_directory_for_long_path(
    temporary: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / temporary).mkdir(exist_ok=True)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / temporary))
    folder = StateDir(tmp_path / ("x" * SOCKET_DIR_BYTES_MAX) / "dev")
    folder.open(keep=False)
    assert len(os.fsencode(folder.control_socket)) <= SOCKET_DIR_BYTES_MAX + len("/control.sock")
    folder.control_socket.touch()
    assert StateDir(folder.root).find_control_socket() == folder.control_socket
    folder.close(keep=False)
    assert not folder.sockets.exists()


def test_missing_cluster_error_advises_tenure_dev(tmp_path: Path) -> None:
    with pytest.raises(DevError, match="start one with 'tenure dev'"):
        StateDir(tmp_path / "dev").find_control_socket()


@pytest.mark.parametrize("linked", [False, True])
def test_user_files_in_and_beside_the_directory_survive(tmp_path: Path, linked: bool) -> None:
    folder = StateDir(tmp_path / "uv", ["n1"])
    if linked:
        folder.root.symlink_to(tempfile.mkdtemp(dir=tmp_path))
    beside = tmp_path / "uv.lock"
    inside = folder.root / "prod.backup"
    beside.write_text("version = 1")
    folder.open(keep=False)
    folder.data("n1").mkdir()
    inside.touch()
    folder.close(keep=False)
    folder.open(keep=False)
    folder.close(keep=False)
    assert beside.read_text() == "version = 1" and inside.exists() and not folder.data("n1").exists()
