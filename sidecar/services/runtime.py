"""The dependencies that all services share. They are assembled once, in server/process.py."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field

from sidecar.consensus import backup
from sidecar.consensus.files import DiskSpace, disk_space, measure_files
from sidecar.consensus.ports import StoreError, StoreIdentity
from sidecar.consensus.snapshots import give_way
from sidecar.core.machine import Machine
from sidecar.duties.host_warnings import warn_of_clocks, warn_of_disks
from sidecar.duties.levels import Levels
from sidecar.duties.lost_majority import LostMajority
from sidecar.duties.member_health import MemberHealth
from sidecar.duties.scheduler import Scheduler
from sidecar.duties.vitals import TEXT_MAX, WARNINGS_MAX, Vitals, VitalsDuty, memory_bytes
from sidecar.host.version import VERSION
from sidecar.observability.traces import Spans
from sidecar.proposer import AsyncProposer
from sidecar.sealed_rows import Moment
from sidecar.services.node_runtime import NodeRuntime
from sidecar.text.frozen.api import DRAINING

APPLY_WAIT_S = 60.0  # how long a backup waits for the log to be applied; the CLI gives up after twice as long
APPLY_POLL_S = 0.02


@dataclass
class Runtime(NodeRuntime):
    """The components and state of one running sidecar, with jobs and all background tasks."""

    proposer: AsyncProposer[Machine]
    scheduler: Scheduler
    levels: Levels
    vitals: VitalsDuty
    spans: Spans | None = None  # set before the API is served, if this node exports traces
    # Readiness checks. Each returns a description of a problem, or "" if there is none. Components register separate
    # checks, because with one shared string they would clear each other's problems.
    readiness_checks: list[Callable[[], str]] = field(default_factory=list)
    # Checks that return warnings for the operator. Warnings do not affect readiness.
    warnings: list[Callable[[], list[str]]] = field(default_factory=list)
    # Prepares this node to connect to a member at the given address. Returns "" on success, or the reason for failure.
    prepare_for_peer: Callable[[str], str] = lambda address: ""
    # Returns why the given peer cannot be reached, or "" if it is connected or the cause is unknown.
    describe_unreachable: Callable[[str], str] = lambda peer: ""
    # Returns how long the consensus loop has stalled, as a clause, or "" if it runs.
    describe_stall: Callable[[], str] = lambda: ""
    started_s: float = 0.0  # monotonic time
    certificate_ends_wall_ms: int = 0  # expiry of the certificate that expires first; 0 without certificates
    find_expiring: Callable[[], dict[str, int] | None] = lambda: None  # see Vitals.expiring
    track_memory_need: Callable[[], int] = lambda: 0  # see Vitals.memory_needed_bytes
    # The dashboard's URL on this machine, or the reason why there is none.
    dashboard_url: str = ""
    dashboard_problem: str = "it has not started"
    # Called with the new reason ("" when ready) whenever readiness changes.
    on_ready_change: list[Callable[[str], None]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.is_connected: Callable[[str], bool] = self.node.is_connected
        self._lost_majority = LostMajority(self.settings.node_id, self.node, self.vitals.reports)

    def ready(self) -> str:
        """Return "" if this node is ready for work, or the reason why it is not.

        A node is not ready if it is draining, fails a readiness check, has not caught up, knows no leader with a
        quorum, has no vote, or is behind on its schedules.
        """
        if self.draining:
            return DRAINING
        for check in self.readiness_checks:
            if reason := check():
                return reason
        reason = self._lost_majority.describe() or self.node.status().reason or self.proposer.describe_old_level()
        return reason or self.describe_stall() or self._check_schedule_lag()

    def _check_schedule_lag(self) -> str:
        """Return a reason if due jobs start too late, or "" otherwise.

        No other readiness check detects a leader that has stopped scheduling.
        """
        lag_ms = self.scheduler.lag_ms()
        if lag_ms <= self.settings.schedule_lag_max_ms:
            return ""
        why = f": {self.scheduler.held_reason}" if self.scheduler.held_reason else ""
        return f"schedules are {lag_ms // 1000} s behind{why}"

    def _is_stuck(self) -> bool:
        return bool(self.describe_stall()) or self.node.cannot_catch_up()

    def vitals_now(self) -> Vitals:
        """Return the health report that this node sends to its peers. It contains no job names."""
        memory, memory_max = memory_bytes()
        try:
            disk = disk_space(self.settings.data_dir)
        except StoreError:  # The sampler reports this error, and makes the node unready.
            disk = DiskSpace(0, 0, low=True)
        write_ms = round(self.node.write_s() * 1000)
        found = [warning for each in self.warnings for warning in each()]
        found += self.scheduler.warnings_for_peers()
        host_warnings_start = len(set(found))
        found += warn_of_disks({self.settings.node_id: write_ms})
        if self.node.is_leader():
            found += warn_of_clocks(self.clock_offsets_ms())
        return Vitals(
            is_stuck=self._is_stuck(),
            lost_voters=self._lost_majority.diagnose(),
            awaits_admission=self.node.awaits_admission(),
            roster_index=self.node.latest_roster().index,
            not_ready=self.ready()[:TEXT_MAX],
            address=self.own_address_of(self.settings.node_id),
            warnings=tuple(warning[:TEXT_MAX] for warning in dict.fromkeys(found))[:WARNINGS_MAX],
            host_warnings_start=host_warnings_start,
            uptime_ms=self.uptime_ms(),
            began_empty=self.node.began_empty,
            write_ms=write_ms,
            disk_free_bytes=disk.free_bytes,
            disk_total_bytes=disk.total_bytes,
            data_bytes=measure_files(self.settings.data_dir) if disk.total_bytes else 0,
            memory_bytes=memory,
            memory_needed_bytes=self.track_memory_need(),
            memory_max_bytes=memory_max or self.vitals.sent.memory_max_bytes,  # 0 would lift the lowered limits.
            certificate_ends_wall_ms=self.certificate_ends_wall_ms,
            expiring=self.find_expiring(),
            clock_offsets_ms=dict(self.node.clock_offsets_ms()),
        )

    async def backup(self) -> AsyncGenerator[tuple[bytes, float], None]:
        """Yield a backup of all that this node knows to be committed, as in ``encode_backup``. Raise StoreError."""
        await self._apply_committed()
        await self._write_removals()
        capture = self.node.capture_state()
        if isinstance(capture, str):  # the reason why the state cannot be captured
            raise StoreError(capture)
        identity = StoreIdentity(self.settings.cluster_id, self.settings.node_id)
        machine = self.proposer.machine
        keeper = self.node.keeper
        loan = keeper.lend(Moment(machine.sealed.written, machine.stamp.cluster_ms)) if machine.sealed.written else None
        about = (identity, VERSION, self.clock.wall_ms(), self.node.cluster_identity())
        blocks = backup.encode_backup(capture, loan.database if loan else None, *about)
        del capture
        failure = None
        try:
            while block := await asyncio.to_thread(next, blocks, None):
                yield block
        except StoreError as error:
            failure = error
            raise
        finally:
            if loan is not None:
                keeper.take_back(loan, failure)

    async def _apply_committed(self) -> None:
        """Wait until the node has applied the committed entries that it holds now, as it must after a restart."""
        target = self.node.reachable_index()
        deadline_s = self.clock.monotonic_s() + APPLY_WAIT_S
        # The reachable index falls if a received snapshot turns out to be damaged.
        while (applied := self.node.status().applied_index) < min(target, self.node.reachable_index()):
            if self.clock.monotonic_s() >= deadline_s:
                raise StoreError(f"this node is still applying its log (entry {applied} of {target}). Try again later")
            await asyncio.sleep(APPLY_POLL_S)

    async def _write_removals(self) -> None:
        """Wait until the database has the removals so far. Until then, a backup would have the rows that they erase."""
        rows = self.proposer.machine.sealed
        last = max((change.row.serial for change in rows.unwritten if change.row.removes), default=0)
        deadline_s = self.clock.monotonic_s() + APPLY_WAIT_S
        while self.proposer.machine.sealed.written < last:
            if self.clock.monotonic_s() >= deadline_s:
                raise StoreError("this node cannot write its stored keys. Check its disk, or use another node")
            await asyncio.sleep(APPLY_POLL_S)

    async def digest(self) -> str:
        """Return a hash of this node's applied state. The state may be large, so it is hashed in a thread."""
        return await asyncio.get_running_loop().run_in_executor(None, self.proposer.capture().digest, give_way)

    def assess_members(self) -> dict[str, MemberHealth]:
        """Return the health of each member, including this node."""
        status = self.node.status()
        roster = self.node.latest_roster()
        own = Vitals(not_ready=self.ready(), is_stuck=self._is_stuck(), awaits_admission=self.node.awaits_admission())
        found = {}
        for node in sorted({self.settings.node_id, *status.peers}):
            health = MemberHealth(roster.addresses.get(node, ""), node in roster.voters)
            if node == self.settings.node_id:
                found[node] = health.with_report(own)
            elif not self.is_connected(node):
                why = self.describe_unreachable(node)
                found[node] = health._replace(connected=False, why_unreachable=why[:TEXT_MAX])
            else:
                silent_s = self.vitals.silent_s.get(node, 0.0)
                found[node] = health.with_report(self._last_report(node), silent_s)
        return found

    def own_address_of(self, node: str) -> str:
        """Return the address that a member's own settings give it, or "" if that is not known."""
        if node == self.settings.node_id:
            return self.settings.peers.get(node, "")
        return self._last_report(node).address if self.is_connected(node) else ""

    def _last_report(self, peer: str) -> Vitals:
        report = self.vitals.reports.get(peer)
        return report.vitals if report else Vitals()

    def clock_offsets_ms(self) -> dict[str, int]:
        """Return each voter's wall clock minus the leader's, as the leader has measured it."""
        leader = self.node.status().leader
        if leader == self.settings.node_id:
            return dict(self.node.clock_offsets_ms()) | {leader: 0}
        return self._last_report(leader).clock_offsets_ms | {leader: 0} if leader else {}

    def host_warnings(self) -> list[str]:
        """Return a warning for each slow disk and each wrong clock in the cluster."""
        peers = filter(self.is_connected, self.node.status().peers)
        write_ms = {peer: self._last_report(peer).write_ms for peer in peers if not self._last_report(peer).is_stuck}
        if not self.describe_stall():  # The finished writes of a stuck node would understate its problem.
            write_ms[self.settings.node_id] = round(self.node.write_s() * 1000)
        return [*warn_of_disks(write_ms), *warn_of_clocks(self.clock_offsets_ms())]

    def uptime_ms(self) -> int:
        return int((self.clock.monotonic_s() - self.started_s) * 1000)
