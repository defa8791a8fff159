"""One sidecar's real handlers, proposer and state machine, without Raft, a network or a real clock.

A commit is immediate, and time passes only on request, so the same calls always execute the same code.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar
from unittest.mock import patch

from google.protobuf.message_factory import GetMessageClass

from sidecar.config.settings import Settings
from sidecar.consensus.files import disk_space
from sidecar.consensus.ports import Role
from sidecar.consensus.sealed.database import SqliteDatabases
from sidecar.core import commands as c
from sidecar.core.coordination.record_rows import Record
from sidecar.core.jobs.sweeps import SLICE_MS
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.levels import LEVEL, RELEASES
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.sealed_view import View
from sidecar.dev.ports import free_ports
from sidecar.duties.history import VISITS_PER_POLL, HistoryDuty
from sidecar.duties.notifier import Notifier
from sidecar.duties.scheduler import Scheduler
from sidecar.duties.webhook_responses import Attempt
from sidecar.host.clock import SystemClock
from sidecar.sealed_rows import Found, Moment, Query
from sidecar.server.assembly import Assembly
from sidecar.server.sampler import Sampler
from sidecar.services.calls.access.authentication import ANYBODY
from sidecar.services.calls.caller import Peer
from sidecar.services.calls.handlers import serve_unary
from sidecar.services.registration import Api

TENANTS = ("default", "other")
EPOCH_MS = 1_800_000_000_000
# Each command takes this long, which keeps the starts of runs below the default rate limit.
COMMAND_MS = 5
# Enough iterations of the event loop for a background task's proposal to be applied and answered.
SETTLING_ITERATIONS = 5

T = TypeVar("T")
# Measures the code in its ``with`` block, under the given name.
Meter = Callable[[str], AbstractContextManager[object]]


class ManualClock(SystemClock):
    def __init__(self) -> None:
        self.now_ms = 0
        self.monotonic_s = partial(self._seconds)

    def _seconds(self) -> float:
        return self.now_ms / 1_000

    def wall_ms(self) -> int:
        return EPOCH_MS + self.now_ms


class Node:
    """The node under measurement. To its proposer and background tasks, it stands for a Raft leader."""

    leader_contact_ms = 0

    def __init__(self, assembly: Assembly, clock: ManualClock, level: int = LEVEL) -> None:
        runtime = assembly.runtime
        folder = assembly.settings.data_dir
        self.clock = clock
        self._proposer = runtime.proposer
        self.machine = runtime.proposer.machine
        self.meter: Meter = contextlib.nullcontext
        self.reads: set[str] = set()  # the names of the measurements that appended nothing to the log
        self._index = 0
        self.database = SqliteDatabases(folder).get(1)
        self._proposer.start(self, self._wake)
        self._proposer.attach(self, self._wake, lambda when_s: None)  # its timer would fire during an arbitrary call
        self._proposer.on_role_change.clear()  # the background tasks run only through ``poll``
        self._proposer.role_changed(Role.LEADER, 1, assembly.settings.node_id)
        self.api = Api(runtime)
        self._metrics = runtime.metrics
        self.sampler = Sampler(runtime, assembly.store, assembly.transport.counters, partial(disk_space, folder))
        self.scheduler = Scheduler(self._proposer, self, clock)
        self._history = HistoryDuty(self._proposer, clock, self.is_leader, lambda read, done: done(self.read(read)))
        # Every notification counts as delivered, and none is sent.
        self.notifier = Notifier(self._proposer, self, clock, lambda message, done: done(Attempt()))
        self.apply(c.SetLevel(level=level, release=RELEASES[level], actor="bench"))

    def apply(self, command: c.Command, by: Author | None = None) -> Any:
        """Apply a command without measuring it, and return its result."""
        self.clock.now_ms += COMMAND_MS
        stamp = c.Stamp(self._proposer.cluster_now_ms(), self.clock.wall_ms())
        while self.machine.sealed.written and not self.machine.want_rows([command]):
            self._fetch_rows()
        result, _ = self.machine.apply(stamp, c.Request(command=command, by=by))
        assert not isinstance(result, Rejected), f"{command} was rejected: {result}"
        return result

    async def command(self, command: c.Command, case: str = "") -> Any:
        """Measure a command that no unary call proposes."""
        with self._measuring(type(command).__name__, case):
            result = await self._proposer.propose(command, timeout_ms=10_000)
        assert not isinstance(result, Rejected), f"{command} was rejected: {result}"
        return result

    async def call(self, method: str, case: str = "", /, **fields: Any) -> Any:
        """Measure a unary call, from its admission to the end of its sweeps. Raise ApiError if it fails."""
        operation = self.api.operations[method]
        request = GetMessageClass(operation.method.input_type)(**fields)
        with self._measuring(method, case or "dry run" * fields.get("dry_run", False)):
            caller = self.api.admission.admit(operation, request, Peer("unix:", ANYBODY), 10_000)
            response = await serve_unary(operation, request, caller)
            response.SerializeToString()
            await self._finish_sweeps()  # or later calls would pay for them
        return response

    async def _finish_sweeps(self) -> None:
        """Propose ticks as a leader does, until all occurrences show the switches and deletions so far."""
        while self.machine._occurrences.sweeps:
            self.clock.now_ms += SLICE_MS
            await self._proposer.propose(c.Tick(), timeout_ms=10_000)

    async def poll(self, name: str, task: Callable[[], object]) -> None:
        """Measure one pass of a background task, with the commands that it proposes."""
        with self._measuring(name, ""):
            task()
            for _ in range(SETTLING_ITERATIONS):
                await asyncio.sleep(0)

    async def shorten_history(self) -> None:
        """Poll the leader's task until it has visited all jobs without a proposal."""
        idle = 0
        while idle <= 1 + len(self.machine.sealed_histories) // VISITS_PER_POLL:
            index = self._index
            self._history.poll()
            for _ in range(SETTLING_ITERATIONS):
                await asyncio.sleep(0)
            idle = idle + 1 if self._index == index else 0

    def sample_metrics(self) -> None:
        list(self._metrics.refresh())

    @contextlib.contextmanager
    def _measuring(self, name: str, case: str) -> Iterator[None]:
        self.apply(c.Tick())  # so that no call pays for what has expired before it
        name = f"{name}, {case}" if case else name
        index = self._index
        with self.meter(name):
            yield
        if self._index == index:
            self.reads.add(name)

    # ---- in place of the keeper of sealed rows ---------------------------------------------------------------------

    def write_rows(self) -> None:
        """Move the sealed rows to the database, and delete those that have ended. Until then, they are in memory."""
        sealed = self.machine.sealed
        if not self.database.path.exists():
            self.database.create()
            self.database.complete(0)
        if rows := [change.row for change in sealed.unwritten]:
            self.database.append(rows)
            sealed.note_written(sealed.serial)
        sealed.trim()
        while self.database.purge(Moment(sealed.written, self.machine.stamp.cluster_ms)):
            pass

    def _fetch_rows(self) -> None:
        query = self.machine.sealed.take_query()
        assert query is not None
        self.machine.sealed.supply(query, self.database.select(query))

    def select(self, query: Query, timeout_s: float, done: Callable[[Found | None], None]) -> None:
        done(self.database.select(query))

    def read(self, read: Callable[[], T]) -> T:
        """Run a read that may need sealed work."""
        view = View(self.machine.sealed)
        while True:
            result = self.machine.read_with(view, read)
            if not view.misses:
                return result
            for query, span in view.list_queries():
                view.supply(query, span, self.database.select(query))

    def look_up(self, tenant: str, key: str) -> Record | None:
        read = self.machine.plan_lookup(tenant, key)
        return read.finish(self.database.select(read.query) if read.query else Found([]))

    # ---- in place of Raft ----------------------------------------------------------------------------------------

    def _wake(self) -> None:
        asyncio.get_running_loop().call_soon(self._commit)

    def _commit(self) -> None:
        if self._proposer._queue and self._proposer._queue.due_s > self.clock.monotonic_s():
            self.clock.now_ms += self._proposer.settings.renewal_window_ms  # A renewal waits for others.
        while entry := self._proposer.next_entry():
            self._index += 1
            while self.machine.sealed.written and not self._proposer.prepare(entry):
                self._fetch_rows()
            self._proposer.apply(self._index, entry)
            self._proposer.settle()

    def is_leader(self) -> bool:
        return True

    is_current_leader = is_leader

    def read_barrier(self, done: Callable[[bool], None]) -> None:
        done(True)

    def read_delay_s(self) -> float:
        return 0.0

    def status(self) -> Node:
        return self

    def clock_offsets_ms(self) -> Sequence[tuple[str, int]]:
        return ()

    def forward(self, payload: bytes) -> bool:
        raise AssertionError("a leader forwards nothing")

    def compare(self, index: int, captured: object, *, is_requested: bool = False) -> None:
        """Do nothing, because there is no peer to compare the state with."""

    def note_checksum(self, index: int, *, matches: bool) -> None:
        assert matches

    def describe_difference(self) -> str:
        return ""

    describe_distrust = describe_difference

    def transfer_leadership(self, to: str | None, done: Callable[[str | None], None]) -> None:
        raise AssertionError("there is no other node")


@contextlib.asynccontextmanager
async def running_node(folder: Path, level: int = LEVEL, **settings: Any) -> AsyncIterator[Node]:
    """Yield an empty node whose data directory is ``folder``. It has no peers, so it opens no port."""
    peers = {"n1": f"127.0.0.1:{free_ports(1)[0]}"}
    alone: dict[str, Any] = {"node_id": "n1", "peers": peers, "bootstrap": True, "insecure": True}
    assembly = Assembly(Settings(data_dir=folder, tenants=TENANTS, **alone, **settings))
    assembly.clock = clock = ManualClock()
    async with contextlib.AsyncExitStack() as cleanup:
        cleanup.push_async_callback(assembly.stop)
        assembly.build()
        await assembly.transport.stop()  # its timer follows the real clock, and would fire during an arbitrary call
        cleanup.callback(assembly.runtime.proposer.stop)
        node = Node(assembly, clock, level)
        cleanup.callback(node.database.close)
        cleanup.enter_context(patch.object(assembly.runtime.lookups, "select", node.select))
        yield node
