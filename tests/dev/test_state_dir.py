"""The state folder of a development cluster: one owner, nothing wiped that is not ours, nothing left behind."""

from __future__ import annotations

import itertools
import os
import random
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from sidecar.dev.errors import DevError
from sidecar.dev.state_dir import MARKER, SOCKET_DIR_BYTES_MAX, StateDir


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
    assert not folder.ledger.exists() and not folder.kept() and not folder.notice()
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


NODES = ("n1", "n2", "n3")


def write_data(root: Path, text: str) -> None:
    for name in NODES:
        (root / name).mkdir(parents=True, exist_ok=True)
        (root / name / "log").write_text(text)


def read_data(root: Path) -> list[str]:
    return [path.read_text() for path in root.glob("n?/log")]


def keep_as_older_release(root: Path, text: str) -> None:
    write_data(root, text)
    (root / MARKER).touch()
    os.utime(root / MARKER, (1, 1))  # A real start takes longer than a tick of the file system's clock.


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(8))
def test_exactly_the_kept_data_survives_any_history(tmp_path: Path, seed: int) -> None:
    choose = random.Random(seed).choice
    root = tmp_path / "my state"
    if seed % 2:
        root.symlink_to(tempfile.mkdtemp(dir=tmp_path))
    kept = ""
    aside: list[str] = []
    for text in map(str, range(30)):
        kind = choose(["keep", "fresh", "fresh", "older"])
        if kind == "older":
            keep_as_older_release(root, kept := text)
            continue
        folder = StateDir(root, choose([NODES, ["*"]]))
        folder.open(keep=kind == "keep")
        if kind == "fresh":
            assert not read_data(root) and bool(folder.notice()) == bool(kept)
            aside = [kept, *aside] if kept else aside
        elif kept:
            assert read_data(root) == [kept] * 3 and not folder.notice()
        write_data(root, text)
        kept = text if kind == "keep" else ""
        folder.close(keep=kind == "keep" or choose([True, False]))  # A crash leaves the files too.
        assert [read_data(each) for each in folder.kept()] == [[each] * 3 for each in aside]


@pytest.mark.parametrize("keep", [False, True])
def test_interrupted_move_loses_nothing(tmp_path: Path, keep: bool) -> None:
    rename = Path.rename
    left = 0

    def rename_or_stop(*paths: Any) -> Path:
        nonlocal left
        if (left := left - 1) < 0:
            raise KeyboardInterrupt
        return rename(*paths)

    for crashes in itertools.product(range(4), repeat=2):
        folder = StateDir(tmp_path / "".join(map(str, crashes)), NODES)
        keep_as_older_release(folder.root, "precious")
        for renames in crashes:
            left = renames
            with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
                patch.setattr(Path, "rename", rename_or_stop)
                folder.open(keep=False)
        folder.open(keep=keep)
        folder.close(keep=keep)
        assert read_data(folder.root if keep else folder.kept()[0]) == ["precious"] * 3


def test_later_keep_points_to_the_moved_data(tmp_path: Path) -> None:
    folder = StateDir(tmp_path / "it's", NODES)
    keep_as_older_release(folder.root, "precious")
    (folder.root / "kept-1").write_text("the user's")
    for keep in (False, True):
        folder.open(keep=keep)
        folder.close(keep=keep)
        command = shlex.split(folder.notice("tenure", ["--", "a b"])[-1].partition("run: ")[2])
        assert command == ["tenure", "dev", "--keep", "--state-dir", str(folder.root / "kept-2"), "--", "a b"]


def test_users_ignore_files_are_left_alone(tmp_path: Path) -> None:
    folder = StateDir(tmp_path / ".tenure/dev", NODES)
    keep_as_older_release(folder.root, "old")
    files = [folder.root / ".gitignore", folder.root.parent / ".gitignore"]
    for file in files:
        file.write_text("*")
    folder.open(keep=False)
    folder.close(keep=False)
    assert [file.read_text() for file in files] == ["*", "*"]


@pytest.mark.gate
@pytest.mark.parametrize("name", [".tenure/dev", "state", "var/state"])
def test_git_sees_only_the_users_files(tmp_path: Path, name: str) -> None:
    def git(*arguments: str) -> list[str]:
        return subprocess.check_output(["git", *arguments], cwd=tmp_path, text=True).splitlines()

    git("init", "-q")
    folder = StateDir(tmp_path / name, NODES)
    keep_as_older_release(folder.root, "old")
    (folder.root / "notes").touch()
    for keep in (True, False):
        folder.open(keep=keep)
        write_data(folder.root, "new")
        assert git("status", "--porcelain", "-uall") == [f"?? {name}/notes"]
        folder.close(keep=keep)
        assert git("status", "--porcelain", "-uall") == [f"?? {name}/notes"]
