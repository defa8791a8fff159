"""A simulated sidecar without gRPC: the product's proposer and state machine on a simulated node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import msgspec

from chaos.sim.checkers.databases import DatabaseChecker
from chaos.sim.checkers.leases import Applied, HistoryChecker
from chaos.sim.nodes.process import NodeProcess, check_copies, entry_bytes_max
from chaos.sim.nodes.sealed_probes import SealedProbes
from chaos.sim.nodes.services import Services
from chaos.sim.nodes.versions import Version, load_current, mirror
from chaos.sim.profiles import Shape
from chaos.sim.world.disk import SimLogStore
from chaos.sim.world.whole_views import WholeView
from chaos.sim.world.world import Host
from sidecar.consensus.ports import Role
from sidecar.core.commands import AnyCommand, Command, Limits, OpenSession, Request, RequestKey
from sidecar.core.jobs.bundles import Kept
from sidecar.core.kernel.events import Event
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.results import Reason, Rejected, Result
from sidecar.core.machine import Machine
from sidecar.duties.history import HistoryDuty
from sidecar.proposer import Done, Failed, Outcome, Proposer
from sidecar.proposer.batches import Batch

TENANT = "sim"
TENANTS = (TENANT, "two")
# The probes for convergence have their own tenant, because operators may leave a session quota on the others.
PROBE_TENANT = "probe"
_READ_US = 30_000
_DIGEST_EVERY = 16  # log entries between digests; a digest is expensive because it encodes the whole state

T = TypeVar("T")


class Alarm:
    """A timer that calls ``poll`` at a time on the host's monotonic clock. Each ``set`` replaces the previous one."""

    def __init__(self, host: Host, poll: Callable[[], None]) -> None:
        self._host = host
        self._poll = poll
        self._number = 0

    def set(self, when_s: float) -> None:
        self._number += 1
        number = self._number

        def fire() -> None:
            if number == self._number:
                self._poll()

        self._host.after(self._host.clock.until_us(when_s), fire)


class CoreProcess(NodeProcess):
    """One simulated sidecar process with a node, a proposer and a state machine, but without gRPC."""

    def __init__(self, host: Host, checker: HistoryChecker, version: Version | None = None) -> None:
        """Create the sidecar from the code of ``version``, or from the current code if ``version`` is None."""
        self._checker = checker
        self.clock = host.clock
        self._version = version or load_current()
        self._batch: list[Applied] = []
        self._applied_index = 0
        self._request_count = 0
        self._rejected_probes = 0
        self.unanswered: dict[int, str] = {}
        # Event listeners by session. A listener receives None when events were skipped.
        self.listeners: dict[str, Callable[[Event | None], None]] = {}
        super().__init__(host, lambda store: self._make_application(host, store), self._version)
        self.database = DatabaseChecker(host, self._node, self.machine) if self._version is load_current() else None
        if self.database is not None:
            self._runner.observers.append(self.database.after_step)
            if host.world.shape.key_users:
                self._runner.observers.append(SealedProbes(host.world, self._node, self.machine).after_step)
        self._attach(host)
        self.proposer.subscribe(self._on_events, self._on_gap)
        self.services = Services(self)
        # Only a cluster with a name uses the format of idempotency keys that was introduced after release 0.1.0. Set a
        # name in the simulations that test effects, so that they cover this format.
        name = "sim" if host.world.shape.effects else ""
        if self._version is load_current():
            self._node.other_clusters.on_second_cluster = self.proposer.halt
        parts = (self.proposer, self._node, host.clock)
        levels = self._version.Levels(*parts, host.world.shape.upgrade_after_ms, name, *self._draw_identity())
        duties = self.duties = [levels, self._version.Presence(*parts)]
        if host.world.shape.application != "core" or host.world.shape.key_users:
            settings = self._version.SchedulerSettings(nodes=len(host.world.hosts))
            duties.append(self._version.Scheduler(*parts, settings))
            if self._version is load_current():
                duties.append(HistoryDuty(self.proposer, host.clock, self._node.is_current_leader, self._read_slowly))
        for duty in duties:
            duty.attach(Alarm(host, duty.poll).set)

    def _draw_identity(self) -> tuple[str, ...]:
        """Return the cluster identity that this node would propose, if any. Release 0.2.0 takes no such argument."""
        shape = self._world.shape
        host = self._host
        has_identity = shape.recovery or shape.founders or shape.wrong_disks or shape.stops_to_upgrade
        # With wrong disks, a restored cluster can meet its predecessor, which has another epoch.
        epoch = f"-{self._world.epoch_us}" if shape.wrong_disks else ""
        return (f"{host.name}-{host.life}{epoch}",) if has_identity and self._version.level >= 3 else ()

    def read_whole(self, read: Callable[[], T]) -> T:
        """Run a read of the machine that may need sealed work."""
        if self.database is None:
            return read()
        return self.machine.read_with(WholeView(self.machine.sealed, self.database.find_file), read)

    def _read_slowly(self, read: Callable[[], Any], done: Callable[[Any], None]) -> None:
        """Deliver the result of a read late, so that it can be outdated."""
        self._host.after(_READ_US, partial(done, self.read_whole(read)))

    def _attach(self, host: Host) -> None:
        self.proposer.attach(self._node, self._runner.wake, Alarm(host, self.proposer.poll).set)

    def _make_application(self, host: Host, store: SimLogStore) -> Proposer[Machine]:
        """Create this version's proposer and state machine, and wrap their methods to report to the checkers."""
        version = self._version
        shape = host.world.shape
        machine = version.Machine(version.from_current(limits_of(shape)))
        self.machine: Machine = machine if version is load_current() else mirror(machine, limits_of(shape))
        settings = version.ProposerSettings(entry_bytes_max=entry_bytes_max(shape.append_bytes_max))
        self.proposer: Proposer[Machine] = version.Proposer(
            machine, host.clock, host.name, store.incarnation, settings=settings
        )
        proposer: Any = self.proposer  # Typed as Any, so that the type checker allows its methods to be replaced below.
        apply_request = machine.apply
        apply_entry = proposer.apply
        change_role = proposer.role_changed

        def note_request(stamp: Any, request: Any) -> tuple[Any, Any]:
            if self._checker.restarts is None:
                self._checker.follow_from(self.machine, self.database.find_file() if self.database else None)
            result, events = apply_request(stamp, request)
            self._batch.append(version.to_current((stamp, request, result, events), Applied))
            return result, events

        def note_entry(index: int, payload: bytes) -> None:
            apply_entry(index, payload)
            self._on_applied(index, payload)

        def note_role(role: Role, term: int, leader: str | None) -> None:
            self._report_role(role, term, store.image)
            change_role(role, term, leader)

        def note_proposal(command: Any, *args: Any, **options: Any) -> Any:
            if type(command).__name__ == "SetLevel":  # each release has its own class
                host.world.raft.on_level_proposed(self._runner.watched, command.level)
            return submit(command, *args, **options)

        machine.apply = note_request
        proposer.apply = note_entry
        proposer.role_changed = note_role
        submit = proposer.submit
        proposer.submit = note_proposal
        self._store = store
        return self.proposer

    # ---- interface for the checkers

    def _on_applied(self, index: int, payload: bytes) -> None:
        digest = self.proposer.digest() if index % _DIGEST_EVERY == 0 else None
        self._report_applied(self._store.image, index, payload, digest)
        self._applied_index = index
        if self.database is not None:
            self.database.on_service(f"applies entry {index}")
        batch = self._batch
        self._batch = []
        items = len(msgspec.msgpack.decode(payload, type=Batch[AnyCommand]).items)
        self.read_whole(partial(self._checker.on_apply, self._host.name, index, items, batch, self.machine))
        if self._version is load_current() and self._node.mismatches.index:
            self._world.checkers.violation("mismatch", self._host.name, self._node.mismatches.describe())

    # ---- interface for agents

    def submit(
        self,
        command: Command,
        key: RequestKey | None,
        timeout_ms: int,
        done: Done,
        *,
        patient: bool = False,
        recall: bool = False,
        by: Author | None = None,
    ) -> None:
        try:
            request = self._version.from_current(Request(command=command, key=key, by=by))
        except msgspec.ValidationError:  # this sidecar's release does not have the command
            done(Rejected(reason=Reason.INVALID_COMMAND, message="there is no such call"))
            return
        command = self._version.to_current(
            request, Request[AnyCommand]
        ).command  # An old release drops the fields that it lacks.
        self._request_count += 1
        number = self._request_count
        self.unanswered[number] = type(command).__name__

        def on_response(response: Result | Failed) -> None:
            outcome = self._version.to_current_outcome(response)
            if self.unanswered.pop(number, None) is None:
                self._world.checkers.violation("answered-twice", self._host.name, f"{command}: {outcome}")
            if not isinstance(outcome, Failed):
                self._checker.on_response(self._host.name, command, key, outcome)
            if not isinstance(outcome, Failed | Rejected):
                if self.database is not None:
                    self.database.on_service(f"answers {type(command).__name__}")
                self._world.checkers.acks += 1
                self._world.checkers.on_observe(getattr(outcome, "revision", 0))
                check_copies(self._world, self._host.name, self._applied_index)
            done(outcome)

        self.proposer.submit(
            request.command, on_response, timeout_ms=timeout_ms, key=request.key, patient=patient, recall=recall,
            by=request.by,
        )  # fmt: skip

    def report_holder(self, lease: str, token: int, checkpoint: bytes | None) -> None:
        """Report to the checker that an agent was told that it holds the lease."""
        self._checker.on_lease_confirmed(self._host.name, lease, token, self._applied_index)
        self._checker.checkpoints.on_delivery(self._host.name, lease, token, checkpoint)

    def renew(self, session: str, connection: str, timeout_ms: int, done: Done) -> None:
        to_current = self._version.to_current_outcome
        self.proposer.renew(
            session, lambda response: done(to_current(response)), timeout_ms=timeout_ms, connection=connection
        )

    def _on_events(self, events: Sequence[Event]) -> None:
        for event in self._version.to_current(events, list[Event]):
            listener = self.listeners.get(event.session)
            if listener is not None:
                listener(event)

    def _on_gap(self) -> None:
        for listener in list(self.listeners.values()):
            listener(None)

    # ---- interface for the simulation

    def propose(self, command: int, done: Callable[[str], None]) -> None:
        probe = OpenSession(tenant=PROBE_TENANT, suffix="probe", agent=f"probe-{command}", ttl_ms=3_600_000)
        key = RequestKey(tenant=PROBE_TENANT, origin="", name=f"probe-{command}-{self._rejected_probes}")

        def on_outcome(outcome: Outcome) -> None:
            self._rejected_probes += isinstance(outcome, Rejected)  # SESSIONS_FULL is final for its key.
            done("unknown" if isinstance(outcome, Failed) else "acked")

        self.submit(probe, key, 2_000, on_outcome)

    def read(self, done: Callable[[int | None], None]) -> None:
        self._node.read_barrier(lambda current: done(self.machine.revision if current else None))
        self._runner.wake()

    def digest(self) -> str:
        return self.proposer.digest()

    def holds(self, command: int) -> bool:
        return any(row.agent == f"probe-{command}" for row in self.machine.sessions(PROBE_TENANT, "", 1_000))

    def count_leftovers(self) -> dict[str, int]:
        """Count what agents have left behind, including unanswered requests. Omit counts of zero.

        The simulation opens sessions of its own to check that the nodes converge. These stay open, hold nothing, and
        are not counted. Neither is accepted work that stays queued because its job is still paused, or
        that waits for its group. The job checker decides whether it may.
        """
        counts = self.machine.counts()
        probes = len(self.machine.sessions(PROBE_TENANT, "", 1_000))
        empty = ("holders", "waiters", "pending", "runs", "workers")
        left = {name: counts[name] for name in empty} | {"sessions": counts["sessions"] - probes}
        left["pending"] -= self.read_whole(self._count_kept_work) if left["pending"] else 0
        left["sealed occurrences beyond a history count"] = sum(
            max(0, min(count, self.machine.count_beyond(job, state)))
            for job, history in self.machine.sealed_histories.items()
            for (state, kept), count in history.counts
            if kept is Kept.COUNTED
        )
        left["unanswered"] = len(self.unanswered)
        left |= self.database.count_leftovers() if self.database else {}
        return {name: count for name, count in left.items() if count}

    def _count_kept_work(self) -> int:
        machine = self.machine
        has_groups = machine.level >= Feature.ORDERED_GROUPS  # The rows of an old release lack ``behind``.
        kept = 0
        for tenant in TENANTS:
            for job in machine.jobs_with_history(tenant, "", ""):
                is_off = machine.effective_switch(tenant, job) is not None
                for row in machine.occurrences(tenant, job, None, 100_000):
                    kept += (is_off and row.parked) or (has_groups and row.behind and row.state.name == "PENDING")
        return kept


def limits_of(shape: Shape) -> Limits:
    return Limits(
        events_max=400,
        starts_per_second_max=shape.starts_per_second,
        job_revisions_max=shape.job_revisions,
        occurrences_max=shape.occurrences,
        **({"step_bytes_max": shape.step_bytes} if shape.step_bytes else {}),
    )


def is_expired(result: Result) -> bool:
    return isinstance(result, Rejected) and result.reason is Reason.EXPIRED_REQUEST
