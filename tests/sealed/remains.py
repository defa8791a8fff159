"""Checks each directory that a power loss could have left, with the stores' own code and without starting a node."""

import itertools
import math
import random
import re
from contextlib import closing
from typing import NamedTuple

import apsw

from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.members import split_roster
from sidecar.consensus.ports import StoreError, StoreIdentity
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.consensus.sealed.scrub import walk_index, walk_rows
from sidecar.consensus.snapshots import FileSnapshotStore
from sidecar.core.machine import Machine
from sidecar.core.moments import find_moment
from sidecar.proposer.proposer import decode_snapshot
from tests.sealed.power import Disk, read_files, write_files

# The chances that a name and a write survive without a sync. With 1 and 1, the process was only killed.
CHANCES = [(0, 0), (1, 1), (1, 0), (0, 1), (0.5, 0.5), (1, 0.9)]
LOG_WAL = "data/log.sqlite3-wal"
LOG_SAMPLE = 10  # Of the log's commits that follow each other directly, only one in this many is interrupted.
_RESULT = re.compile(rb"result of (\w+-\d{7})")


class PowerLoss(NamedTuple):
    description: str
    before_sync_of: str
    files: dict
    due: set[str]  # the keys that were acknowledged


def list_keys(data_dir, identity):
    """Return the keys whose results are in the snapshot, its database or the log after it. Raise StoreError."""
    with closing(SqliteLogStore(data_dir, identity, read_only=True)) as log:
        meta = log.snapshot
        after = meta.index if meta else 0
        parts = [entry.command for entry in log.entries(0, len(log)) if entry.index > after]
    if meta:
        _, state = split_roster(FileSnapshotStore(data_dir, identity).read(meta))
        parts.append(bytes(state))
        machine = Machine()
        machine.restore(decode_snapshot(state).machine)
        moment = find_moment(machine.collect_state())
        if moment.written:
            parts += _read_rows(data_dir, meta.database, moment)
    return {key.decode() for part in parts for key in _RESULT.findall(part)}


def _read_rows(data_dir, number, moment):
    with closing(SqliteDatabases(data_dir)) as databases:
        database = databases.get(number)
        database.check(moment)
        list(walk_index(database, moment))
        bodies = [row.body for rows in walk_rows(database, moment) for row in rows]
    # The node also deletes the rows beyond the snapshot's, and writes to the free pages.
    with closing(apsw.Connection(str(database.path))) as connection:
        try:
            verdict = connection.pragma("integrity_check")
        except apsw.Error as error:
            verdict = error
    if verdict != "ok":
        raise StoreError(f"{database.path}: {verdict}")
    return bodies


class Recording:
    """The calls of a node whose data directory is ``root / "data"``, and from when it had to have each key."""

    def __init__(self, root, calls, node, due_s):
        self._root = root
        self._calls = calls
        self._identity = StoreIdentity(node.settings["cluster_id"], node.node)
        self._due_s = due_s
        self._found = {}  # by the hash of the files: their keys

    def list_synced(self):
        """Return the path of each sync. Also check that the recording has missed no change."""
        disk = Disk(self._root)
        synced = [path for path, _ in disk.replay(self._calls)]
        left = disk.cut_power(lambda: True, lambda: True)
        actual = read_files(self._root)
        assert [path for path in left | actual if left.get(path, 0) != actual.get(path, 0)] == []
        return synced

    def cut_power(self, removed="", chances=CHANCES):
        """Yield the power losses before each sync and at the end. Syncs of paths that match ``removed`` do nothing."""
        disk = Disk(self._root)
        syncs = disk.replay(self._calls, lambda path: re.fullmatch(removed, path))
        first_s = min(self._due_s.values())
        previous = ""
        for number, (path, time_s) in enumerate(itertools.chain(syncs, [("the end", math.inf)])):
            is_repeat = path == previous == LOG_WAL and number % LOG_SAMPLE
            previous = path
            if time_s < first_s or is_repeat:
                continue
            due = {key for key, due_s in self._due_s.items() if due_s < time_s}
            for names, writes in chances:
                files = disk.cut_power(_toss(number, names), _toss(-number, writes))
                yield PowerLoss(f"sync {number}, of {path}, chances {names} and {writes}", path, files, due)

    def find_loss(self, removed=""):
        """Describe the first power loss that damages a store or loses a key, or return ""."""
        left = self._root.with_name("left")
        for loss in self.cut_power(removed):
            if (digest := hash(frozenset(loss.files.items()))) not in self._found:
                write_files(left, loss.files)
                try:
                    self._found[digest] = list_keys(left / "data", self._identity)
                except StoreError as error:
                    return f"{loss.description}: {error}"
            if lost := loss.due - self._found[digest]:
                return f"{loss.description}: {len(lost)} keys are lost"
        return ""


def _toss(seed, chance):
    draw = random.Random(seed).random
    return lambda: draw() < chance
