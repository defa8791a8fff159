"""No byte from a socket or a file ever reaches the unpickler that PySyncObj would use."""

from __future__ import annotations

import _pickle
import ast
import hashlib
import os
import pickle
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pysyncobj.pickle
import pytest

import sidecar.consensus
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.messages import TYPE_PAYLOAD, Append, Body, Forward, LogEntry, SnapshotChunk, encode
from sidecar.consensus.ports import StoreError, StoreIdentity
from sidecar.consensus.snapshots import FileSnapshotStore
from tests.consensus.real_nodes import Member, cluster, commit, payloads, start_all
from tests.consensus.test_transport import Raw
from tests.support.waiting import eventually


class Bomb:
    """Unpickling it makes a folder."""

    def __init__(self, target: Path) -> None:
        self.target = target

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (str(self.target),)


class Tripwire:
    """Hears of every unpickler in the process: by its entry points, and by the interpreter's own audit events, which
    the C implementation raises whoever holds a reference to it."""

    armed: Tripwire | None = None

    def __init__(self) -> None:
        self.tripped: list[str] = []

    @staticmethod
    def audit(event: str, _: tuple[Any, ...]) -> None:
        if event == "pickle.find_class" and Tripwire.armed is not None:  # at exit, the class is gone already
            Tripwire.armed.tripped.append(event)

    def entry(self, name: str) -> Callable[..., Any]:
        def refuse(*_: Any, **__: Any) -> Any:
            self.tripped.append(name)
            raise AssertionError(f"{name} was called")

        return refuse


sys.addaudithook(Tripwire.audit)


@pytest.fixture
def tripwire(monkeypatch: pytest.MonkeyPatch) -> Iterator[Tripwire]:
    wire = Tripwire()
    for place in (pickle, _pickle, pysyncobj.pickle):
        for name in ("load", "loads", "Unpickler", "_load", "_loads", "_Unpickler"):
            if hasattr(place, name):
                monkeypatch.setattr(place, name, wire.entry(f"{place.__name__}.{name}"))
    Tripwire.armed = wire
    yield wire
    Tripwire.armed = None


def bombs(target: Path) -> list[bytes]:
    return [pickle.dumps(Bomb(target), protocol) for protocol in range(pickle.HIGHEST_PROTOCOL + 1)]


def test_unpickling_tripwire_detects_pickle_loads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = _pickle.loads  # a reference from before, as a library would hold it
    bomb = bombs(tmp_path / "exploded")[-1]
    wire = Tripwire()
    monkeypatch.setattr(Tripwire, "armed", wire)
    real(bomb)
    assert wire.tripped == ["pickle.find_class"] and (tmp_path / "exploded").exists()


def messages(bomb: bytes) -> Iterator[bytes]:
    """Bombs as frames, and as the contents of well-formed messages from a leader of term 3."""
    yield bomb
    yield msgspec.msgpack.encode(bomb)
    bodies: list[Body] = [Forward(bomb)]
    for kind in (1, 2, 3, 4, 255):  # the library's kinds of commands, most of them pickles to it
        bodies.append(Append(1, 0, 0, (LogEntry(3, bytes([kind]) + bomb),)))
    bodies.append(Append(1, 0, 2, (LogEntry(3, bytes([TYPE_PAYLOAD]) + bomb),)))
    checksum = hashlib.blake2b(bomb[:-32], digest_size=32).hexdigest()
    bodies.append(SnapshotChunk(99, 3, 3, len(bomb), checksum, 0, bomb))
    for round_number, body in enumerate(bodies, start=1):
        yield encode(3, round_number, 0, body)


async def test_no_byte_from_a_socket_reaches_an_unpickler(tmp_path: Path, tripwire: Tripwire) -> None:
    """Bombs before the introduction, after it in place of messages, and inside well-formed messages."""
    target = tmp_path / "exploded"
    for protocol, bomb in enumerate(bombs(target)):
        member = Member("n1", tmp_path / f"n1-{protocol}", None)
        await member.start({})
        for sent in (bomb, len(bomb).to_bytes(4, "big") + bomb):
            raw = await Raw.dial(member.transport)
            raw.writer.write(sent)
            raw.writer.write_eof()
            await raw.closed()
            await raw.close()
        raw = await Raw.dial(member.transport)
        await raw.join()
        for frame in messages(bomb):
            raw.send(frame)
        await applied(member, bomb)  # so they did get to the end of the way
        await raw.close()
        await member.stop()
    assert tripwire.tripped == [] and not target.exists()


async def applied(member: Member, payload: bytes) -> None:
    await eventually(lambda: payload in member.application.applied)


@pytest.mark.gate
async def test_no_byte_from_a_file_reaches_an_unpickler(tmp_path: Path, tripwire: Tripwire) -> None:
    """Bombs as payloads go through log, snapshot, and their way back; then each file is replaced by a bomb."""
    target = tmp_path / "exploded"
    async with cluster(tmp_path) as members:
        await commit(members, [*bombs(target), *payloads("filler", 100)])
        await eventually(lambda: all(member.store.snapshot is not None for member in members.values()), 20)
        await commit(members, [bomb + b"again" for bomb in bombs(target)])  # these stay in the log
        for member in members.values():
            await member.stop()
        await start_all(members)
        await eventually(lambda: all(bombs(target)[-1] in m.application.applied for m in members.values()), 20)
    identity = StoreIdentity("cluster-a", "n1")
    assert read_everything(tmp_path / "n1", identity)
    for path in sorted(path for path in (tmp_path / "n1").rglob("*") if path.is_file() and path.name != "lock"):
        whole = path.read_bytes()
        for bomb in bombs(target):
            for content in (bomb, bomb + whole[len(bomb) :]):
                path.write_bytes(content)
                read_everything(tmp_path / "n1", identity)
        path.write_bytes(whole)
    assert tripwire.tripped == [] and not target.exists()


def read_everything(folder: Path, identity: StoreIdentity) -> bool:
    try:
        store = SqliteLogStore(folder, identity)
    except StoreError:
        return False
    try:
        assert store.snapshot is not None
        return bool(FileSnapshotStore(folder, identity).read(store.snapshot))
    except StoreError:
        return False
    finally:
        store.close()


def test_consensus_refers_to_no_unpickler() -> None:
    for path in Path(sidecar.consensus.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import | ast.ImportFrom) else []
            names += [node.module or ""] if isinstance(node, ast.ImportFrom) else []
            names += [node.id] if isinstance(node, ast.Name) else [node.attr] if isinstance(node, ast.Attribute) else []
            for name in names:
                assert not {"pickle", "_pickle", "marshal", "shelve"} & set(name.split(".")), f"{path.name}: {name}"
