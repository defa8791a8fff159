"""The stores' disk operations. Data is durable only after a sync, and a name only after its directory's sync."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from sidecar.consensus.files import new_file
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import Entry, SnapshotMeta, StoreError, StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore

IDENTITY = StoreIdentity("cluster-a", "n1")
FULL = 2  # of PRAGMA synchronous: the write-ahead log is synced at every commit


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[tuple[str, str]]:
    """Record the disk operations in order: "sync" or "rename", and the name of the file or directory."""
    done: list[tuple[str, str]] = []
    fsync = os.fsync
    rename = os.rename

    def note_sync(descriptor: int) -> None:
        fsync(descriptor)
        paths = [*tmp_path.parents, tmp_path, *tmp_path.rglob("*")]
        synced = next(path for path in paths if os.path.samestat(path.stat(), os.fstat(descriptor)))
        done.append(("sync", synced.name))

    def note_rename(source: Path, target: Path) -> None:
        rename(source, target)
        done.append(("rename", Path(target).name))

    monkeypatch.setattr(os, "fsync", note_sync)
    monkeypatch.setattr(os, "rename", note_rename)
    return done


def test_a_commit_of_the_log_is_synced_before_it_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Killing a process proves nothing here: what was written and not synced survives that."""
    levels: list[int] = []

    class Watched(apsw.Connection):
        def execute(self, sql: str, *parameters: Any) -> apsw.Cursor:
            if sql == "COMMIT":
                levels.extend(super().execute("PRAGMA synchronous").fetchone())
            return super().execute(sql, *parameters)

    monkeypatch.setattr(apsw, "Connection", Watched)
    store = SqliteLogStore(tmp_path, IDENTITY)
    store.append(Entry(1, 1, b"x"))
    store.sync()
    store.close()
    assert len(levels) >= 2 and set(levels) == {FULL}


def test_new_log_file_and_its_directory_are_synced_before_use(tmp_path: Path, asked: list[tuple[str, str]]) -> None:
    SqliteLogStore(tmp_path / "data", IDENTITY).close()
    assert asked[0] == ("sync", tmp_path.name)  # the folder itself was made
    named = asked.index(("rename", "log.sqlite3"))
    assert {("sync", "log.watermark"), ("sync", "log.sqlite3.new")} <= set(asked[:named])
    assert asked[named + 1] == ("sync", "data")
    # Its write-ahead log is a file of its own, made by the first commit.
    assert asked[-2:] == [("sync", "log.watermark"), ("sync", "data")]


def _written(store: FileSnapshotStore, _: FileSnapshotStore) -> SnapshotMeta:
    return store.write(5, 1, 1, [b"state"])


def _received(store: FileSnapshotStore, other: FileSnapshotStore) -> SnapshotMeta:
    meta = other.write(5, 1, 1, [b"state"])
    store.receive_begin(meta)
    store.receive_chunk(0, other.chunk(meta, 0, meta.size_bytes))
    return store.receive_end()


@pytest.mark.parametrize("take", [_written, _received])
def test_snapshot_is_synced_before_and_after_rename(
    tmp_path: Path, asked: list[tuple[str, str]], take: Callable[..., SnapshotMeta]
) -> None:
    store, other = (FileSnapshotStore(tmp_path / name, IDENTITY) for name in ("one", "two"))
    meta = take(store, other)
    (what, draft), named, folder = asked[-3:]
    assert (what, draft.endswith(".tmp")) == ("sync", True)
    assert (named, folder) == (("rename", meta.file), ("sync", "snapshots"))


def test_backup_is_complete_and_synced_before_rename(tmp_path, asked, monkeypatch):
    sync = os.fsync
    sizes = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size) or sync(descriptor))
    with new_file(tmp_path / "b") as stream:
        stream.write(b"state")
    draft = asked[0][1]
    assert draft.endswith(".part")
    assert asked == [("sync", draft), ("rename", "b"), ("sync", tmp_path.name)] and sizes[0] == 5


def test_short_writes_lose_no_data(tmp_path, monkeypatch):
    write = os.write
    pwrite = os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda descriptor, data: write(descriptor, data[:1]))
        patch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:1], offset))
        SqliteLogStore(tmp_path, IDENTITY).close()
        snapshots, other = (FileSnapshotStore(tmp_path / name, IDENTITY) for name in ("one", "two"))
        meta = _received(snapshots, other)
    SqliteLogStore(tmp_path, IDENTITY).close()
    assert snapshots.read(meta) == b"state"


@pytest.fixture
def store(tmp_path):
    with closing(SqliteLogStore(tmp_path / "data", IDENTITY)) as opened:
        for index in (1, 2, 3):
            opened.append(Entry(index, 1, b"acknowledged"))
        opened.sync()
        yield opened


def killed(tmp_path):
    """The folder as a kill would leave it: `close` has written nothing."""
    return shutil.copytree(tmp_path / "data", tmp_path / "copy")


@pytest.mark.parametrize(
    "change",
    [
        ("append", Entry(4, 1, b"x")),
        ("truncate_from", 1),
        ("truncate_to", 1),
        ("truncate_to", 3),
        ("reset", []),
        ("set_term", 2, None),
        ("set_term", 0, "n2"),
        ("set_snapshot", SnapshotMeta(2, 1, 1, "file", 1, "")),
        ("set_amnesiac_term", 0),
        ("set_met", "n2", 7),
    ],
    ids=lambda change: change[0],
)
def test_each_change_marks_store_dirty_and_persists(store, tmp_path, change):
    def content(log):
        return log.entries(0, 9), log.size_bytes, log.term, log.vote, log.snapshot, log.amnesiac_term, log.met

    getattr(store, change[0])(*change[1:])
    assert store.dirty
    store.sync()
    with closing(SqliteLogStore(killed(tmp_path), IDENTITY)) as after:
        assert content(after) == content(store)


def test_startup_rewrites_wal_entries_left_by_killed_process(store, tmp_path):
    database = killed(tmp_path) / "log.sqlite3"
    assert b"acknowledged" not in database.read_bytes()
    with closing(SqliteLogStore(database.parent, IDENTITY)):
        assert b"acknowledged" in database.read_bytes()


def test_watermark_file_is_updated_only_after_database_commit(store, tmp_path):
    watermark = tmp_path / "data" / "log.watermark"
    seen = {}
    before = watermark.read_bytes()
    store._connection.exec_trace = lambda _, sql, __: seen.update({sql: watermark.read_bytes()}) or True
    store.set_term(2, None)
    store.sync()
    assert seen["COMMIT"] == before != watermark.read_bytes()


@pytest.mark.parametrize("pragma", ["fullfsync", "checkpoint_fullfsync"])
def test_sync_flushes_the_drive_cache(store, pragma):
    assert store._connection.execute(f"PRAGMA {pragma}").fetchone() == (1,)


@pytest.mark.parametrize("lost_too", ["log.watermark", "log.sqlite3-wal"])
def test_store_with_missing_database_but_other_files_fails_to_open(store, tmp_path, lost_too):
    folder = killed(tmp_path)
    for name in ("log.sqlite3", lost_too):
        (folder / name).unlink()
    with pytest.raises(StoreError, match="the file is missing, but"):
        SqliteLogStore(folder, IDENTITY)


def test_incarnation_grows_despite_disk_loss_or_clock_step(tmp_path, monkeypatch):
    lives = []
    for folder, now_s in (("lost", 100), ("new", 200), ("new", 50)):
        monkeypatch.setattr("time.time_ns", lambda now_s=now_s: now_s * 10**9)
        with closing(SqliteLogStore(tmp_path / folder, IDENTITY)) as opened:
            lives.append(opened.incarnation)
    assert lives[0] < lives[1] < lives[2]
