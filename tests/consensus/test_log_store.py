"""The log store: what it keeps, what it refuses, and that it never loses what was acknowledged without saying so."""

from __future__ import annotations

import hashlib
import os
import random
import shutil
import signal
import sqlite3
import stat
import subprocess
import sys
import threading
import time
import tracemalloc
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import apsw
import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule, run_state_machine_as_test

from chaos.live.tampered import shorten_writes
from sidecar.consensus import log_store
from sidecar.consensus.files import DiskSpace, disk_space
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import Entry, SnapshotMeta, StoreError, StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore
from tests.support.waiting import wait_until

IDENTITY = StoreIdentity("cluster-a", "n1")
FILES = ("log.sqlite3", "log.sqlite3-wal", "log.watermark")


def entries(first: int, count: int, term: int = 1, size: int = 40) -> list[Entry]:
    return [Entry(index, term, bytes([index % 251]) * size) for index in range(first, first + count)]


def meta(index: int) -> SnapshotMeta:
    return SnapshotMeta(index, 1, 1, f"{index}.snapshot", 10, "00" * 32)


def fill(store: SqliteLogStore, new: list[Entry]) -> None:
    for entry in new:
        store.append(entry)
    store.sync()


def everything(store: SqliteLogStore) -> list[Entry]:
    return store.entries(0, len(store))


def crash_image(folder: Path, target: Path) -> Path:
    """Copy the files as a killed process would leave them, without a clean close."""
    shutil.copytree(folder, target)
    return target


def hashes(folder: Path) -> dict[str, str]:
    """Hash the files that are not empty. SQLite creates an empty WAL even to read."""
    contents = {name: (folder / name).read_bytes() for name in FILES if (folder / name).exists()}
    return {name: hashlib.blake2b(content).hexdigest() for name, content in contents.items() if content}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteLogStore]:
    opened = SqliteLogStore(tmp_path / "data", IDENTITY)
    yield opened
    opened.close()


# ---- what it keeps ---------------------------------------------------------------------------------------------------


def test_log_and_state_survive_restart(tmp_path: Path) -> None:
    store = SqliteLogStore(tmp_path, IDENTITY)
    incarnation = store.incarnation
    assert store.fresh and len(store) == 0
    store.set_term(7, "n2")
    store.set_commit_index(3)
    store.set_amnesiac_term(5)
    store.set_snapshot(meta(2))
    fill(store, entries(1, 5))
    size_bytes = store.size_bytes
    store.close()

    again = SqliteLogStore(tmp_path, IDENTITY)
    assert (again.term, again.vote, again.commit_index, again.amnesiac_term) == (7, "n2", 3, 5)
    assert everything(again) == entries(1, 5) and again.size_bytes == size_bytes > 0
    assert again.snapshot == meta(2)
    assert again.incarnation > incarnation and not again.fresh
    assert again.store_id == store.store_id and len(store.store_id) == 16
    again.close()
    again.close()


def test_new_store_has_higher_incarnation_than_lost_one(tmp_path: Path) -> None:
    """Else the requests of the new life would carry the names of those of an earlier one, which are in the log."""
    lives = []
    for _ in range(3):
        lost = SqliteLogStore(tmp_path / "lost", IDENTITY)
        lives.append(lost.incarnation)
        lost.close()
    wait_until(lambda: time.time_ns() // 1_000_000 > lives[-1])
    new = SqliteLogStore(tmp_path / "new", IDENTITY)
    assert new.incarnation > max(lives) and new.store_id != lost.store_id
    new.close()


def test_incarnations_of_node_and_its_peers_survive_restart(tmp_path: Path) -> None:
    empty = SqliteLogStore(tmp_path, IDENTITY)
    assert empty.continues == 0 and not empty.met
    empty.set_amnesiac_term(0)
    empty.sync()
    empty.set_met("n2", 7)
    assert empty.dirty  # what the peer says next is looked at in a cycle that ends with a sync
    empty.close()
    no_voter = SqliteLogStore(tmp_path, IDENTITY)
    assert no_voter.continues == 0 and no_voter.met == {"n2": 7}
    no_voter.set_amnesiac_term(3)
    no_voter.close()
    voter = SqliteLogStore(tmp_path, IDENTITY)
    assert voter.continues == no_voter.incarnation < voter.incarnation
    voter.close()


def test_common_feature_level_is_saved_with_next_write(tmp_path: Path) -> None:
    store = SqliteLogStore(tmp_path, IDENTITY)
    assert store.common == (0, 0)
    store.set_common(2, 1_700_000_000_000)
    assert not store.dirty  # no message waits for it
    store.set_term(1, None)
    store.close()
    again = SqliteLogStore(tmp_path, IDENTITY)
    assert again.common == (2, 1_700_000_000_000)
    again.close()


def test_legacy_store_gets_a_stable_store_id(tmp_path: Path) -> None:
    store = SqliteLogStore(tmp_path, IDENTITY)
    assert store._state.store_id
    store._state.store_id = b""  # as it is read from a state without the field
    store.set_term(1, None)
    store.close()
    lives = []
    for _ in range(2):
        later = SqliteLogStore(tmp_path, IDENTITY)
        lives.append(later.store_id)
        later.close()
    assert lives[0] == lives[1] != b""


def test_used_store_rejects_different_voters(tmp_path: Path) -> None:
    """Rules out that stored membership contradicts the configuration.

    A node of three that is started with a list of its own would be a majority by itself.
    """
    three = ("n1", "n2", "n3")
    alone = ("n1",)

    def live(voters: tuple[str, ...], *changes: Callable[[SqliteLogStore], None]) -> None:
        store = SqliteLogStore(tmp_path, IDENTITY, voters)
        for change in changes:
            change(store)
        store.close()

    live(())  # of before voters were stored
    live(alone)
    # Up to here it is an empty node that has not voted: a mistake in its first settings can be corrected.
    live(three, lambda store: store.set_amnesiac_term(0), lambda store: fill(store, entries(1, 1)))
    live(alone)
    live(three, lambda store: store.set_amnesiac_term(None))
    with pytest.raises(StoreError, match=r"voters n1, n2, n3, but peers names n1\. What to do"):
        live(alone)
    live(three, lambda store: store.set_amnesiac_term(0), lambda store: fill(store, entries(2, 1)))
    with pytest.raises(StoreError, match="voters"):
        live(alone)
    live(three)


def test_crash_before_first_write_leaves_store_fresh(tmp_path: Path) -> None:
    first = SqliteLogStore(tmp_path, IDENTITY)
    first.close()
    store = SqliteLogStore(tmp_path, IDENTITY)
    assert store.fresh and store.incarnation > first.incarnation
    store.set_term(1, None)
    store.close()
    last = SqliteLogStore(tmp_path, IDENTITY)
    assert not last.fresh
    last.close()


def test_store_files_are_owner_only(store: SqliteLogStore, tmp_path: Path) -> None:
    fill(store, entries(1, 1))
    folder = tmp_path / "data"
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    for path in folder.iterdir():
        assert stat.S_IMODE(path.stat().st_mode) == 0o600, path


def test_commit_index_alone_does_not_dirty_store(store: SqliteLogStore, tmp_path: Path) -> None:
    assert not store.dirty
    store.set_commit_index(4)
    assert not store.dirty and store.commit_index == 4
    store.set_term(1, "n1")
    assert store.dirty
    durable = store.take()
    assert not store.dirty
    durable()
    copy = SqliteLogStore(crash_image(tmp_path / "data", tmp_path / "copy"), IDENTITY)
    assert copy.commit_index == 4 and copy.term == 1
    copy.close()


def test_crash_keeps_only_whole_durable_transactions(store: SqliteLogStore, tmp_path: Path) -> None:
    fill(store, entries(1, 3))
    store.truncate_from(2)
    for entry in entries(3, 4, term=2):
        store.append(entry)
    durable = store.take()
    before = SqliteLogStore(crash_image(tmp_path / "data", tmp_path / "before"), IDENTITY)
    assert everything(before) == entries(1, 3)
    before.close()
    durable()
    after = SqliteLogStore(crash_image(tmp_path / "data", tmp_path / "after"), IDENTITY)
    assert everything(after) == entries(1, 2) + entries(3, 4, term=2) == everything(store)
    after.close()


def test_the_transaction_may_run_on_another_thread(store: SqliteLogStore) -> None:
    store.append(Entry(1, 1, b"a"))
    first = store.take()
    store.append(Entry(2, 1, b"b"))  # while the first is under way
    second = store.take()
    for durable in (first, second):
        thread = threading.Thread(target=durable)
        thread.start()
        thread.join()
    assert [entry.index for entry in everything(store)] == [1, 2] and store.failed is None


def test_transactions_must_run_in_order(store: SqliteLogStore) -> None:
    store.append(Entry(1, 1, b"a"))
    store.take()
    store.append(Entry(2, 1, b"b"))
    second = store.take()
    with pytest.raises(AssertionError):
        second()


def test_index_gap_and_older_term_raise_assertion(store: SqliteLogStore) -> None:
    store.set_term(5, None)
    store.append(Entry(10, 1, b""))
    with pytest.raises(AssertionError):
        store.append(Entry(12, 1, b""))
    with pytest.raises(AssertionError):
        store.set_term(4, None)


def test_compaction_deletes_rows_incrementally(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_store, "_DELETE_ROWS_MAX", 10)
    store = SqliteLogStore(tmp_path / "data", IDENTITY)
    fill(store, entries(1, 100))
    store.truncate_to(95)
    store.sync()
    copy = SqliteLogStore(crash_image(tmp_path / "data", tmp_path / "copy"), IDENTITY)
    assert everything(copy) == entries(96, 5)
    copy.close()
    for index in range(101, 111):
        fill(store, entries(index, 1))
    store.close()
    with sqlite3.connect(tmp_path / "data" / "log.sqlite3") as connection:
        assert connection.execute("SELECT MIN(log_index), COUNT(*) FROM entries").fetchone() == (96, 15)
    connection.close()


def test_one_transaction_deletes_a_bounded_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_store, "_DELETE_BYTES_MAX", 400)
    with closing(SqliteLogStore(tmp_path, IDENTITY)) as store:
        fill(store, entries(1, 100, size=40))
        store.truncate_to(95)
    with closing(sqlite3.connect(tmp_path / "log.sqlite3")) as connection:
        assert connection.execute("SELECT MIN(log_index) FROM entries").fetchone() == (11,)


def test_long_log_needs_little_memory_even_at_a_restart(tmp_path: Path) -> None:
    tracemalloc.start()
    try:
        with closing(SqliteLogStore(tmp_path, IDENTITY)) as store:
            for index in range(1, 21):
                fill(store, entries(index, 1, size=1_000_000))
        del store
        with closing(SqliteLogStore(tmp_path, IDENTITY)) as store:
            assert all([store.entry(at)] == entries(at + 1, 1, size=1_000_000) for at in range(20))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 13_000_000


def test_entries_stay_in_memory_until_they_are_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_store, "LOADED_BYTES_MAX", 0)
    with closing(SqliteLogStore(tmp_path, IDENTITY)) as store:
        fill(store, entries(1, 3))
        store.truncate_from(1)
        second, third, fourth = entries(2, 3, term=2)
        store.append(second)
        store.append(third)
        commit = store.take()
        store.append(fourth)
        assert everything(store) == [*entries(1, 1), second, third, fourth]
        commit()


@pytest.mark.parametrize("damage", ["UPDATE entries SET command = x'00'", "DELETE FROM entries"])
def test_entry_is_verified_when_it_is_read_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: str) -> None:
    monkeypatch.setattr(log_store, "LOADED_BYTES_MAX", 0)
    with closing(SqliteLogStore(tmp_path, IDENTITY)) as store:
        fill(store, entries(1, 1))
        fill(store, entries(2, 1))
        assert store._connection is not None
        store._connection.execute(damage)
        with pytest.raises(StoreError, match=r"entry 1 is (wrong|missing)"):
            store.entry(0)


class LikeAList(RuleBasedStateMachine):
    """Whatever is done to the store, it holds what a list would hold, before and after a crash at any point."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(os.environ["TENURE_TEST_FOLDER"]) / os.urandom(8).hex()
        self.store = SqliteLogStore(self.folder, IDENTITY)
        self.model: list[Entry] = []
        self.durable: list[Entry] = []

    @rule(count=st.integers(1, 30), term=st.integers(1, 5), first=st.integers(1, 500))
    def append(self, count: int, term: int, first: int) -> None:
        start = self.model[-1].index + 1 if self.model else first
        for entry in entries(start, count, term):
            self.store.append(entry)
            self.model.append(entry)

    @rule(share=st.floats(0, 1))
    def truncate_from(self, share: float) -> None:
        position = int(share * len(self.model))
        self.store.truncate_from(position)
        del self.model[position:]

    @rule(share=st.floats(0, 1))
    def truncate_to(self, share: float) -> None:
        position = int(share * len(self.model))
        self.store.truncate_to(position)
        del self.model[:position]

    @rule(first=st.integers(1, 500), count=st.integers(0, 20))
    def reset(self, first: int, count: int) -> None:
        self.model = entries(first, count, term=9)
        self.store.reset(list(self.model))

    @rule()
    def sync(self) -> None:
        self.store.sync()
        self.durable = list(self.model)

    @precondition(lambda self: self.durable != self.model)
    @rule()
    def crash(self) -> None:
        image = crash_image(self.folder, self.folder.with_name(self.folder.name + "c"))
        self.store.close()
        shutil.rmtree(self.folder)
        self.folder = image
        self.store = SqliteLogStore(image, IDENTITY)
        self.model = list(self.durable)

    @rule()
    def restart(self) -> None:
        self.store.close()
        self.store = SqliteLogStore(self.folder, IDENTITY)
        self.durable = list(self.model)

    @invariant()
    def holds_the_same(self) -> None:
        assert everything(self.store) == self.model
        assert self.store.size_bytes == sum(len(entry.command) + 48 for entry in self.model)

    def teardown(self) -> None:
        self.store.close()
        shutil.rmtree(self.folder)


@pytest.mark.gate
def test_store_behaves_like_a_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TENURE_TEST_FOLDER", str(tmp_path))
    monkeypatch.setattr(log_store, "_DELETE_ROWS_MAX", 5)
    monkeypatch.setattr(log_store, "LOADED_BYTES_MAX", 300)
    run_state_machine_as_test(LikeAList, settings=settings(max_examples=20, stateful_step_count=20, deadline=None))


# ---- killed in the middle --------------------------------------------------------------------------------------------

WRITER = """
import sys
from pathlib import Path
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import Entry, StoreIdentity
store = SqliteLogStore(Path(sys.argv[1]), StoreIdentity("cluster-a", "n1"))
limit = int(sys.argv[2])
index = store.entry(-1).index if len(store) else 0
while True:
    for _ in range(3):
        index += 1
        store.append(Entry(index, 1, index.to_bytes(8, "big") * 200))
    if index % 50 == 0 and len(store) > 60:
        store.truncate_to(20)
    try:
        store.sync()
    except Exception as error:
        print(type(error).__name__, error, flush=True)
        sys.exit(3)
    print(index, flush=True)
"""


@pytest.mark.process
def test_sigkill_loses_no_acknowledged_entry(tmp_path: Path) -> None:
    rng = random.Random(11)
    for _ in range(5):
        with subprocess.Popen(
            [sys.executable, "-c", WRITER, str(tmp_path), "0"], stdout=subprocess.PIPE, text=True
        ) as writer:
            assert writer.stdout is not None
            acknowledged = 0
            for _ in range(rng.randrange(20, 400)):
                acknowledged = int(writer.stdout.readline())
            writer.send_signal(signal.SIGKILL)
            rest = writer.stdout.read().split("\n")[:-1]  # a last line cut off by the kill does not count
            acknowledged = int(rest[-1]) if rest else acknowledged
        store = SqliteLogStore(tmp_path, IDENTITY)
        found = everything(store)
        assert found[-1].index >= acknowledged
        assert [entry.index for entry in found] == list(range(found[0].index, found[-1].index + 1))
        assert all(entry.command == entry.index.to_bytes(8, "big") * 200 for entry in found)
        store.close()


@pytest.mark.process
def test_full_disk_stops_store_without_losing_acknowledged_data(tmp_path: Path) -> None:
    """A limit on file sizes stands in for a full disk: it needs no rights. It strikes the WAL and the database.

    The writer limits itself: ``preexec_fn`` would run in a fork of this process, which may have gRPC's threads."""
    limit = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (1_500_000, 1_500_000))\n"
    ended = subprocess.run(
        [sys.executable, "-c", limit + WRITER, str(tmp_path), "0"],
        stdout=subprocess.PIPE,
        text=True,
        check=False,
        timeout=60,
    )
    assert ended.returncode == 3
    *acknowledged, error = ended.stdout.splitlines()
    assert error.startswith("StoreError") and "What to do" in error and "last write is unknown" in error
    store = SqliteLogStore(tmp_path, IDENTITY)
    assert store.entry(-1).index >= int(acknowledged[-1])
    store.close()


def test_after_a_failed_commit_nothing_is_accepted_any_more(store: SqliteLogStore, tmp_path: Path) -> None:
    fill(store, entries(1, 3))
    connection = store._connection
    assert connection is not None
    (pages,) = connection.execute("PRAGMA page_count").fetchone()
    connection.execute(f"PRAGMA max_page_count={pages + 2}").fetchall()  # SQLite then says "full", as for ENOSPC
    with pytest.raises(StoreError, match=r"disk is full.*free some space"):
        fill(store, entries(4, 100, size=1_000))
    assert store.failed is not None
    for attempt in (store.sync, lambda: store.append(Entry(104, 1, b"")), lambda: store.set_term(9, None)):
        with pytest.raises(StoreError, match="last write is unknown"):
            attempt()
    store.close()
    again = SqliteLogStore(tmp_path / "data", IDENTITY)
    assert everything(again) == entries(1, 3)
    again.close()


def test_short_writes_lose_no_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("write", "pwrite"):
        monkeypatch.setattr(os, name, getattr(os, name))  # puts the real one back
    shorten_writes(lambda: 1)
    store = SqliteLogStore(tmp_path / "data", IDENTITY)
    fill(store, entries(1, 10))
    image = crash_image(tmp_path / "data", tmp_path / "image")
    store.close()
    again = SqliteLogStore(image, IDENTITY)
    assert everything(again) == entries(1, 10)
    again.close()
    snapshots = FileSnapshotStore(tmp_path, IDENTITY)
    assert snapshots.read(snapshots.write(10, 1, 1, [b"state" * 100])) == b"state" * 100


def test_free_space_is_measured_and_low_disk_flagged(store: SqliteLogStore, tmp_path: Path) -> None:
    space = disk_space(tmp_path)
    assert 0 < store.free_bytes() <= space.total_bytes
    assert disk_space(tmp_path, reserve_bytes=space.total_bytes + 1).low
    assert not disk_space(tmp_path, reserve_bytes=0).low
    with pytest.raises(StoreError, match="free disk space"):
        disk_space(tmp_path / "nowhere")


# ---- what it refuses -------------------------------------------------------------------------------------------------


def refuses(folder: Path, words: str, identity: StoreIdentity = IDENTITY) -> str:
    """Opening is refused with these words, and no file of the store is touched."""
    before = hashes(folder)
    with pytest.raises(StoreError, match=words) as caught:
        SqliteLogStore(folder, identity)
    assert hashes(folder) == before
    assert str(folder) in str(caught.value) and "What to do" in str(caught.value)
    return str(caught.value)


@pytest.fixture
def image(tmp_path: Path) -> Path:
    """A store as a crash leaves it: most in the database, the newest entries in the WAL only."""
    store = SqliteLogStore(tmp_path / "live", IDENTITY)
    store.set_term(3, "n2")
    fill(store, entries(1, 60, size=500))
    store.close()
    store = SqliteLogStore(tmp_path / "live", IDENTITY)
    for index in range(61, 73):
        fill(store, entries(index, 1, size=500))
    copy = crash_image(tmp_path / "live", tmp_path / "data")
    store.close()
    return copy


def test_store_of_another_node_or_cluster_is_rejected(image: Path) -> None:
    message = refuses(image, "belongs to node", StoreIdentity("cluster-b", "n1"))
    assert "'n1' of cluster 'cluster-a'" in message and "'cluster-b'" in message
    message = refuses(image, "belongs to node", StoreIdentity("cluster-a", "n2"))
    assert "'n1'" in message and "'n2'" in message


@pytest.mark.process
def test_second_process_cannot_open_store(store: SqliteLogStore, tmp_path: Path) -> None:
    with pytest.raises(StoreError, match=rf"in use by another process \(process id {os.getpid()}\)"):
        SqliteLogStore(tmp_path / "data", IDENTITY)
    other = subprocess.run(
        [sys.executable, "-c", WRITER, str(tmp_path / "data"), "0"],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert other.returncode != 0 and "in use by another process" in other.stderr


def test_database_locked_by_another_process_is_detected(image: Path) -> None:
    holder = apsw.Connection(str(image / "log.sqlite3"))
    holder.execute("BEGIN IMMEDIATE")
    with pytest.raises(StoreError, match="in use by another process"):
        SqliteLogStore(image, IDENTITY)
    holder.close()
    SqliteLogStore(image, IDENTITY).close()


def test_newer_format_error_advises_upgrade(image: Path) -> None:
    connection = sqlite3.connect(image / "log.sqlite3")
    connection.execute("PRAGMA user_version=2")
    connection.close()
    refuses(image, r"format 2, written by a newer version")


def test_a_missing_wal_is_noticed(image: Path) -> None:
    (image / "log.sqlite3-wal").unlink()
    refuses(image, "committed transactions are gone")


@pytest.mark.gate
def test_truncated_wal_is_detected(image: Path, tmp_path: Path) -> None:
    whole = (image / "log.sqlite3-wal").read_bytes()
    for length in range(0, len(whole), 1_111):
        (image / "log.sqlite3-wal").write_bytes(whole[:length])
        refuses(image, "committed transactions are gone")


def test_truncated_database_is_detected(image: Path) -> None:
    whole = (image / "log.sqlite3").read_bytes()
    for length in [1, 99, *range(4_096, len(whole) - 1, 4_096 * 3)]:
        (image / "log.sqlite3").write_bytes(whole[:length])
        refuses(image, "corrupt")


def test_corruption_outside_entries_is_detected(tmp_path: Path) -> None:
    """Each entry has a checksum; the list of free pages has none, and SQLite would write into pages that are in use."""
    store = SqliteLogStore(tmp_path, IDENTITY)
    fill(store, entries(1, 5))
    store.close()
    with (tmp_path / "log.sqlite3").open("r+b") as file:
        file.seek(36)  # how many pages are free
        file.write((3).to_bytes(4))
    refuses(tmp_path, "SQLite's integrity check reports")


@pytest.mark.parametrize("name", ["log.sqlite3", "log.watermark"])
def test_missing_file_is_not_treated_as_new_store(image: Path, name: str) -> None:
    (image / name).unlink()
    refuses(image, "missing")
    assert not (image / name).exists()


def test_a_missing_database_beside_snapshots_is_not_a_new_store(tmp_path: Path) -> None:
    (tmp_path / "snapshots").mkdir()
    (tmp_path / "snapshots" / "1.snapshot").write_bytes(b"x")
    with pytest.raises(StoreError, match="there are snapshots"):
        SqliteLogStore(tmp_path, IDENTITY)


@pytest.mark.parametrize("content", [b"", b"garbage" * 1_000, b"SQLite format 3\x00" + bytes(5_000)])
def test_non_database_file_is_rejected(image: Path, content: bytes) -> None:
    (image / "log.sqlite3").write_bytes(content)
    (image / "log.sqlite3-wal").unlink()
    refuses(image, "corrupt")


def test_unrelated_sqlite_database_is_rejected(image: Path) -> None:
    (image / "log.sqlite3").unlink()
    (image / "log.sqlite3-wal").unlink()
    connection = sqlite3.connect(image / "log.sqlite3")
    connection.execute("CREATE TABLE entries (log_index)")
    connection.close()
    refuses(image, "not a Tenure log store")


@pytest.mark.slow
def test_a_bit_flip_anywhere_is_noticed_or_harmless(image: Path) -> None:
    """Every file, its head byte by byte: either opening is refused, or all that was acknowledged is there."""
    expected = entries(1, 72, size=500)
    noticed = 0
    harmless = 0
    rng = random.Random(5)
    for name in FILES:
        whole = (image / name).read_bytes()
        head = [byte * 8 + rng.randrange(8) for byte in range(min(len(whole), 100))]
        for bit in (*head, *(rng.randrange(len(whole) * 8) for _ in range(100 if name != "log.watermark" else 0))):
            flipped = bytearray(whole)
            flipped[bit // 8] ^= 1 << bit % 8
            folder = image.with_name("flip")
            shutil.copytree(image, folder)
            (folder / name).write_bytes(flipped)
            before = hashes(folder)
            try:
                store = SqliteLogStore(folder, IDENTITY)
            except StoreError:
                noticed += 1
                assert hashes(folder) == before
            else:
                harmless += 1
                assert everything(store) == expected
                assert (store.term, store.vote) == (3, "n2")
                store.close()
            shutil.rmtree(folder)
    assert noticed > 200 and harmless > 0


def rewrite(image: Path, statement: str, *values: object) -> None:
    """Change the database behind the store's back, with all of SQLite's own bookkeeping right."""
    connection = sqlite3.connect(image / "log.sqlite3")
    with connection:
        connection.execute(statement, values)
    connection.close()


@pytest.mark.parametrize(
    ("statement", "words"),
    [
        ("DELETE FROM entries WHERE log_index = 30", "entry 30 is missing"),
        ("DELETE FROM entries WHERE log_index >= 70", "should end at entry 72, but ends at 69"),
        ("INSERT INTO entries VALUES (73, 1, 0, x'00')", "the checksum of entry 73"),
        ("UPDATE entries SET term = 2 WHERE log_index = 5", "the checksum of entry 5"),
        ("UPDATE entries SET command = x'00' WHERE log_index = 5", "the checksum of entry 5"),
        ("UPDATE entries SET command = 'text' WHERE log_index = 5", "entry 5 is malformed"),
        ("UPDATE state SET checksum = 1", "the checksum of its state"),
        ("DELETE FROM state", "the checksum of its state"),
    ],
)
def test_inconsistent_rows_are_detected(image: Path, statement: str, words: str) -> None:
    rewrite(image, statement)
    refuses(image, words)


def test_a_gap_between_snapshot_and_log_is_noticed(tmp_path: Path) -> None:
    store = SqliteLogStore(tmp_path, IDENTITY)
    store.set_snapshot(meta(10))
    fill(store, entries(13, 2))
    store.close()
    refuses(tmp_path, "entries between snapshot 10 and 13 are missing")


def test_malformed_state_is_detected(image: Path) -> None:
    body = msgspec.msgpack.encode({"format": 1})
    rewrite(image, "UPDATE state SET checksum = ?, body = ?", zlib.crc32(body), body)
    refuses(image, "its state cannot be read")


def test_store_recovers_from_crash_during_creation(tmp_path: Path) -> None:
    (tmp_path / "log.watermark").write_bytes(log_store._encode_watermark(0))
    (tmp_path / "log.sqlite3.new").write_bytes(b"half")
    store = SqliteLogStore(tmp_path, IDENTITY)
    assert store.fresh
    store.close()


@pytest.mark.process
def test_permission_error_is_reported_clearly(image: Path) -> None:
    """Root may read everything, so the child gives up its rights first if it has them."""
    drop = "import os\nif os.getuid() == 0: os.setuid(65534)\n"
    program = WRITER.replace("store = ", drop + "store = ", 1)
    image.chmod(0o711)
    (image / "log.sqlite3").chmod(0)
    (image / "lock").chmod(0)
    child = subprocess.run(
        [sys.executable, "-c", program, ".", "0"], cwd=image, capture_output=True, text=True, check=False, timeout=60
    )
    assert child.returncode != 0
    assert "StoreError" in child.stderr and "Permission denied" in child.stderr and "What to do" in child.stderr


def test_file_in_place_of_data_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(b"")
    with pytest.raises(StoreError, match=r"data.*What to do"):
        SqliteLogStore(tmp_path / "data", IDENTITY)


def test_leftover_wal_reveals_missing_database(tmp_path: Path) -> None:
    (tmp_path / "log.sqlite3-wal").write_bytes(b"x")
    refuses(tmp_path, "the file is missing, but log.sqlite3-wal is there")


def test_format_mismatch_between_state_and_header_is_detected(tmp_path: Path) -> None:
    SqliteLogStore(tmp_path, IDENTITY).close()
    connection = sqlite3.connect(tmp_path / "log.sqlite3", isolation_level=None)
    state = msgspec.msgpack.decode(connection.execute("SELECT body FROM state").fetchone()[0])
    body = msgspec.msgpack.encode(state | {"format": 0})
    connection.execute("UPDATE state SET checksum = ?, body = ?", (zlib.crc32(body), body))
    connection.close()
    refuses(tmp_path, "but its state has format 0")


def test_read_only_database_is_not_reported_as_full_disk(
    store: SqliteLogStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_store, "disk_space", lambda folder: DiskSpace(0, 1 << 30, True))
    store._connection.execute("PRAGMA query_only=1")
    with pytest.raises(StoreError, match=r"cannot access the disk.*SQLITE_READONLY"):
        fill(store, entries(1, 1))


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kept", "usual_bytes", "free_bytes", "shrinks"),
    [
        (300, 1 << 20, 1 << 30, True),
        (1_500, 1 << 20, 1 << 30, False),
        (300, 3 << 20, 1 << 30, False),
        (300, 1 << 20, 300_000, False),
    ],
    ids=["mostly empty", "half used", "usual size", "no space for the copy"],
)
def test_shrink_releases_space_and_keeps_the_log(store, tmp_path, kept, usual_bytes, free_bytes, shrinks) -> None:
    written = entries(1, 3_001, size=1_000)
    fill(store, written[:-1])
    store.truncate_to(3_000 - kept)
    store.sync()
    store.free_bytes = lambda: free_bytes
    while store.shrink(usual_bytes):
        assert store.dirty
        store.sync()
    fill(store, written[-1:])
    assert ((tmp_path / "data" / "log.sqlite3").stat().st_size < 3_000_000) == shrinks
    assert (sum((tmp_path / "data" / name).stat().st_size for name in FILES) < 400_000) == shrinks
    reopened = SqliteLogStore(crash_image(tmp_path / "data", tmp_path / "crashed"), IDENTITY)
    assert everything(reopened) == written[-kept - 1 :]
    reopened.close()
