"""Runs inside a sidecar, and injects the faults that files beside its data directory name.

  ``n1.kill``         Places such as "switch after, delete before". The process passes them in order, and at the last
                      it removes the file and sends itself SIGKILL.
  ``n1.slow-reads``   Each read of the sealed rows keeps its transaction open for this many seconds.
  ``n1.hung-reads``   Each such read hangs while the file exists. ``n1.hung-writes`` does the same to the writer.
  ``n1.disk``         The size of the disk in bytes. The data directory and ``n1.backups`` are on it.

The sidecar writes ``n1.on-loop`` if the thread of its event loop uses the database after its first cycle.
"""

import functools
import os
import pkgutil
import signal
import sys
import threading
import time
import traceback
from contextlib import suppress
from pathlib import Path

import apsw

from sidecar.consensus import compaction
from sidecar.consensus.node import Node
from sidecar.consensus.sealed import database, keeper, scrub

_DATABASE = "sidecar.consensus.sealed.database:SqliteDatabase"
_SNAPSHOTS = "sidecar.consensus.snapshots:FileSnapshotStore"
STEPS = {
    "create": f"{_DATABASE}.create",
    "complete": f"{_DATABASE}.complete",
    "append": f"{_DATABASE}.append",
    "discard": f"{_DATABASE}.discard_after",
    "purge": f"{_DATABASE}.purge",
    "delete": f"{_DATABASE}.delete",
    "read-block": f"{_DATABASE}.read_block",
    "checkpoint": "apsw:Connection.wal_checkpoint",
    "publish": f"{_SNAPSHOTS}._publish",
    "retain": f"{_SNAPSHOTS}.retain",
    "receive-chunk": f"{_SNAPSHOTS}.receive_chunk",
    "send-chunk": f"{_SNAPSHOTS}.chunk",
    "serve-rows": "sidecar.consensus.sealed.copies:Copies.on_request",
    "compact": "sidecar.consensus.raft:Raft.compact_log",
    "switch": "sidecar.consensus.sealed.keeper:Keeper.switch_to",
    "slice": "sidecar.core.coordination.records:Records._seal_slice",
}
POLL_S = 0.02
_kill_lock = threading.Lock()


def install(prefix=""):
    """Patch this process. ``prefix`` replaces the data directory in the names of the files."""
    os.environ["FAULTS_PREFIX"] = prefix or os.environ["TENURE_DATA_DIR"]
    apsw.Connection = type("Connection", (apsw.Connection,), {})  # A subclass can be patched.
    for step, name in STEPS.items():
        owner, _, method = name.rpartition(".")
        _wrap(pkgutil.resolve_name(owner), method, functools.partial(_kill_around, step))
    _wrap(database.SqliteDatabase, "_read", _delay_read)
    _wrap(database.SqliteDatabase, "append", _delay_write)
    _wrap(os, "statvfs", _measure_disk)
    _watch_event_loop()


def shrink():
    """Make a few hundred keys take many writes, blocks and scrubs, and keep no log for an absent member."""
    keeper.WRITE_DELAY_S = 0.05
    keeper.WRITTEN_ROWS = database.BLOCK_ROWS = database.DELETED_ROWS = 50
    scrub.PASS_GAP_MIN_S = 1.0
    scrub.REST_FACTOR = 1
    compaction.WAITING_BYTES_MAX = 0


def _file(name):
    return Path(f"{os.environ['FAULTS_PREFIX']}.{name}")


def _read(name):
    with suppress(FileNotFoundError):
        return _file(name).read_text()
    return ""


def _wrap(owner, name, around):
    original = getattr(owner, name)
    setattr(owner, name, lambda *given, **named: around(original, *given, **named))


def _kill_around(step, original, *given, **named):
    def kill_at(place):
        with _kill_lock:
            first, _, rest = _read("kill").partition(", ")
            if first == f"{step} {place}" and rest:
                _file("kill").write_text(rest)
            elif first == f"{step} {place}":
                _file("kill").unlink()
                os.kill(os.getpid(), signal.SIGKILL)

    kill_at("before")
    result = original(*given, **named)
    kill_at("after")
    return result


def _delay_read(original, self, *given):
    if _read("slow-reads") or _read("hung-reads"):
        with self._connection() as connection, connection:
            connection.execute("SELECT * FROM progress").fetchall()
            began_s = time.monotonic()
            while _read("hung-reads") or time.monotonic() < began_s + float(_read("slow-reads") or 0):
                threading.Event().wait(POLL_S)
    return original(self, *given)


def _delay_write(original, *given):
    while _read("hung-writes"):
        threading.Event().wait(POLL_S)
    return original(*given)


def measure_use(data_dir):
    used = 0
    for folder, _, names in (*os.walk(data_dir), *os.walk(f"{data_dir}.backups")):
        for name in names:
            with suppress(FileNotFoundError):
                used += Path(folder, name).stat().st_size
    return used


def _measure_disk(original, path):
    if not (size := _read("disk")):
        return original(path)
    free = max(0, int(size) - measure_use(os.environ["TENURE_DATA_DIR"]))
    return os.statvfs_result((1, 1, int(size), free, free, *original(path)[5:]))


def _watch_event_loop():
    serving = threading.Event()
    folder = os.path.join(os.environ["TENURE_DATA_DIR"], database.FOLDER, "")

    def note_use(*_):
        if serving.is_set() and threading.current_thread() is threading.main_thread():
            _file("on-loop").write_text("".join(traceback.format_stack()))
        return True

    def on_connection(connection):
        if connection.filename.startswith(folder):
            note_use()
            connection.exec_trace = note_use

    def on_event(event, arguments):
        if event in ("open", "os.remove", "os.rename") and str(arguments[0]).startswith(folder):
            note_use()

    def begin_cycle(original, node):
        serving.set()
        return original(node)

    apsw.connection_hooks.append(on_connection)
    sys.addaudithook(on_event)
    _wrap(Node, "begin_cycle", begin_cycle)
