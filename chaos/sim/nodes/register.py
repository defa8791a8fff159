"""A small replicated application for the consensus profiles. Its commands are numbers, and each is applied once.

The state is the list of commands in log order, plus a rolling digest of that list. Like the product's proposer, the
application forwards commands to the leader and resends them after a leader change. A caller gets its response when the
node that it called applies the command. A duplicate command has no effect.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import msgspec

from sidecar.consensus.ports import Role
from sidecar.core.kernel.sealed import SealedRows
from sidecar.sealed_rows import Moment


class CapturedState:
    def __init__(self, applied: int, digest: bytes, order: list[int], command_indexes: list[int]) -> None:
        self._content = (applied, digest, order, command_indexes)

    def encode(self, _: Callable[[], object]) -> list[bytes]:
        return [msgspec.msgpack.encode(self._content)]

    def digest(self, give_way: object = None) -> str:
        return self._content[1].hex()

    def moment(self) -> Moment:
        return Moment()


class RegisterApplication:
    """Implements the ``Application`` interface. Its callbacks pass events through the process to the checkers."""

    def __init__(self, entry_bytes_max: int, observe: Callable[[int, bytes, str], None]) -> None:
        self._entry_bytes_max = entry_bytes_max
        self._observe = observe
        self.forward: Callable[[bytes], bool] = lambda _: False
        self.leading: Callable[[], bool] = lambda: False
        self.on_role: Callable[[Role, int, str | None], None] = lambda *_: None
        self.on_restore: Callable[[int], None] = lambda _: None
        self.command_indexes: dict[int, int] = {}  # command -> index of its first log entry, in log order
        self.applied = 0
        self.sealed = SealedRows(0, [])  # It stays empty, and identifies the state until a snapshot replaces that.
        self._rolling = b""
        self._waiting: dict[int, tuple[bytes, Callable[[int], None]]] = {}
        self._queue: dict[int, bytes] = {}  # commands for this node to append while it is the leader
        self._settled: list[tuple[Callable[[int], None], int]] = []
        self._leader: str | None = None

    # ---- interface for callers

    def propose(self, command: int, padding: bytes, done: Callable[[int], None]) -> None:
        """Propose a command, and call ``done(index)`` when this node applies it. The caller handles timeouts."""
        item = msgspec.msgpack.encode((command, padding))
        self._waiting[command] = (item, done)
        self._route(command, item)

    def _route(self, command: int, item: bytes) -> None:
        if self.leading():
            self._queue[command] = item
        else:
            self.forward(item)

    # ---- the ``Application`` port

    def cluster_identity(self) -> str:
        return ""

    def next_entry(self) -> bytes | None:
        batch: list[bytes] = []
        size = 0
        for command, item in list(self._queue.items()):
            if batch and size + len(item) > self._entry_bytes_max:
                break
            batch.append(item)
            size += len(item) + 5
            del self._queue[command]
        return msgspec.msgpack.encode(batch) if batch else None

    def forwarded(self, peer: str, payload: bytes) -> None:
        command, _ = msgspec.msgpack.decode(payload, type=tuple[int, bytes])
        if command not in self.command_indexes:
            self._queue[command] = payload

    def received(self, payload: bytes) -> None:
        return

    def prepare(self, payload: bytes) -> bool:
        return True

    def apply(self, index: int, payload: bytes) -> None:
        for item in msgspec.msgpack.decode(payload, type=list[bytes]):
            command, _ = msgspec.msgpack.decode(item, type=tuple[int, bytes])
            if command not in self.command_indexes:
                self.command_indexes[command] = index
                self._rolling = hashlib.blake2b(self._rolling + item, digest_size=8).digest()
            self._resolve(command)
        self.applied = index
        self._observe(index, payload, self.digest())

    def _resolve(self, command: int) -> None:
        waiting = self._waiting.pop(command, None)
        if waiting is not None:
            self._settled.append((waiting[1], self.command_indexes[command]))

    def settle(self) -> None:
        settled = self._settled
        self._settled = []
        for done, index in settled:
            done(index)

    def withhold(self) -> None:
        """Do nothing: the results wait for ``settle``."""

    def request_comparison(self) -> None:
        raise AssertionError("the register's entries have no checksums")

    def feature_level(self) -> int:
        return 1

    def work_applied(self) -> int:
        return 0  # An entry holds one request, so the limit on entries already bounds them.

    def role_changed(self, role: Role, term: int, leader: str | None) -> None:
        self.on_role(role, term, leader)
        if role is not Role.LEADER:
            self._queue.clear()
        if leader is not None and leader != self._leader:
            for command, (item, _) in list(self._waiting.items()):
                self._route(command, item)
        self._leader = leader

    def capture(self) -> CapturedState:
        return CapturedState(
            self.applied, self._rolling, list(self.command_indexes), list(self.command_indexes.values())
        )

    def load(self, payload: bytes | memoryview, give_way: Callable[[], object]) -> Callable[[], None]:
        return lambda: self.restore(payload)

    def restore(self, payload: bytes | memoryview) -> None:
        self.applied, self._rolling, order, command_indexes = msgspec.msgpack.decode(
            payload, type=tuple[int, bytes, list[int], list[int]]
        )
        self.sealed = SealedRows(0, [])
        self.command_indexes = dict(zip(order, command_indexes, strict=True))
        for command in [command for command in self._waiting if command in self.command_indexes]:
            self._resolve(command)
        self.on_restore(self.applied)

    def digest(self) -> str:
        return self._rolling.hex()
