"""The cluster service: status, leadership transfer, snapshots and backups.

Any viewer can read the status, which omits other tenants' job names. The other calls need an administrator.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import aclosing
from functools import partial

from tenure.v1 import cluster_pb2

from sidecar.consensus.ports import TRANSFER_TIMED_OUT, StoreError
from sidecar.core import commands
from sidecar.core.jobs.jobs import Job
from sidecar.core.kernel import field_bounds
from sidecar.host.version import VERSION
from sidecar.scheduling.ahead import waits_for_clock
from sidecar.scheduling.zones import tzdata_version
from sidecar.services import levels, members
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Caller
from sidecar.services.calls.errors import Problem, outcome_unknown, problem
from sidecar.services.calls.handlers import Writer
from sidecar.services.calls.pages import SCAN_STEP, in_batches, walk
from sidecar.services.calls.resource import is_linearizable
from sidecar.services.diagnoses.clock_warnings import describe_repair
from sidecar.services.diagnoses.token_warnings import warn_of_tokens
from sidecar.services.machine_resource import MachineResource
from sidecar.services.runtime import Runtime
from sidecar.services.translate import job_specs, webhooks
from sidecar.text import display, durations

BACKUP_CONFIRM_MS = 10_000
BACKUP_PART_BYTES = 1 << 20
BACKUP_STALL_S = 600  # An open backup keeps the next one waiting, and ended rows on disk.
WARNINGS_EVERY_MS = 60_000
FLAGS_SHOWN_MAX = 10


def open_access(runtime: Runtime) -> str:
    """Return a warning about listeners that trust every caller, or "" if there are none."""
    settings = runtime.settings
    listeners = [settings.socket] if settings.socket else []
    if settings.grpc_listen and settings.grpc_default_role in ("operator", "admin"):
        listeners.append(settings.grpc_listen)
    return f"anyone who can reach {' or '.join(listeners)} has full access and can clear a kill" if listeners else ""


def describe_stale_state(runtime: Runtime) -> cluster_pb2.StaleState | None:
    """Return the age of this node's state if the state is stale, otherwise None.

    A short delay does not count as stale, because an ordinary leader election also causes one.
    """
    status = runtime.node.status()
    has_had_contact = status.leader_contact_ms >= 0
    has_recent_contact = has_had_contact and status.leader_contact_ms <= runtime.settings.election_max_ms
    if status.ready or has_recent_contact:
        return None
    if has_had_contact:
        return cluster_pb2.StaleState(age_ms=status.leader_contact_ms)
    # No leader has contacted this node since it started, so the age is that of the last applied entry.
    changed_ms = runtime.proposer.machine.stamp_wall_ms
    age_ms = max(0, runtime.clock.wall_ms() - changed_ms) if changed_ms else -1  # -1: the node has no state
    return cluster_pb2.StaleState(age_ms=age_ms, restarted=True)


class Cluster(MachineResource):
    def _set_up(self) -> None:
        self._job_warnings: list[str] = []
        self._job_warnings_at_ms = 0
        self._named_jobs: list[Job] = []  # the jobs that those warnings name
        self._saving = asyncio.Lock()

    async def get_status(self, _: cluster_pb2.GetStatusRequest, caller: Caller) -> cluster_pb2.GetStatusResponse:
        if caller.peer.tool:  # A person expects to see their last change. Relays and probes must not wait.
            await self._reads.catch_up(caller.timeout_ms)
        return await self.describe(caller)

    async def describe(self, caller: Caller) -> cluster_pb2.GetStatusResponse:
        # Warnings can name any tenant's jobs, so callers limited to one tenant do not get them.
        warnings = [] if caller.peer.access.tenant else await self._warnings()
        runtime = self._runtime
        status = runtime.node.status()
        machine = runtime.proposer.machine
        counts = machine.counts()
        not_ready = runtime.ready()
        answer = cluster_pb2.GetStatusResponse(
            cluster_id=runtime.settings.cluster_id,
            cluster_identity=runtime.node.cluster_identity(),
            second_cluster=bool(runtime.node.other_clusters.second_cluster),
            node_id=runtime.settings.node_id,
            role=cluster_pb2.NodeRole.ValueType(status.role),
            leader_id=status.leader or "",
            term=status.term,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            last_index=status.last_index,
            first_index=status.first_index,
            snapshot_index=status.snapshot_index,
            ready=not not_ready,
            not_ready_reason=not_ready,
            voter=status.voter,
            draining=runtime.draining,
            peers=self._peers(status.peers),
            members=members.list_members(runtime),
            sessions=counts["sessions"],
            leases=counts["leases"],
            waiters=counts["waiters"],
            records=counts["records"],
            revision=machine.revision,
            cluster_ms=runtime.proposer.cluster_now_ms(),
            wall_ms=runtime.clock.wall_ms(),
            version=VERSION,
            uptime_ms=runtime.uptime_ms(),
            jobs=counts["jobs"],
            runs=counts["runs"],
            occurrences=counts["occurrences"],
            switches=counts["switches"],
            kill_epoch=machine.kill_epoch,
            tzdata_version=tzdata_version(),
            cluster_tzdata_version=machine.tzdata,
            schedule_lag_ms=runtime.scheduler.lag_ms(),
            schedule_held_reason=runtime.scheduler.held_reason,
            warnings=warnings,
            open_access=open_access(runtime),
            stale=describe_stale_state(runtime),
            dashboard=cluster_pb2.Dashboard(
                url=runtime.dashboard_url,
                problem=runtime.dashboard_problem,
                caller_is_local=caller.peer.address.startswith("unix:"),
            ),
        )
        answer.warnings.extend(webhooks.warn_of_drops(machine, caller.peer.access.tenant, answer.wall_ms))
        answer.warnings.extend(warn_of_tokens(machine.tokens(), caller.peer, answer.wall_ms))
        levels.fill_upgrade_status(runtime, answer)
        return answer

    async def _warnings(self) -> list[str]:
        runtime = self._runtime
        node_warnings = dict.fromkeys(warning for found in runtime.warnings for warning in found())
        return [
            *node_warnings,
            *runtime.scheduler.warnings(),
            *runtime.host_warnings(),
            *await self._warn_undelivered(),
            *self._warn_about_jobs(),
        ]

    async def _warn_undelivered(self) -> list[str]:
        """Return one warning with the latest failed notification and the number of other failures."""
        found = []
        async for rows in in_batches(self._machine.failed_notifications(), SCAN_STEP):
            found += [row for row in rows if webhooks.needs_repair(self._machine, row)]
        if not found:
            return []
        *others, latest = found
        warning = webhooks.describe_failure(latest)
        return [f"{warning}; and {len(others)} others" if others else warning]

    def _warn_about_jobs(self) -> list[str]:
        """Return the warnings that need a scan of all jobs. It is repeated after a minute, or after a repair."""
        wall_ms = self._runtime.clock.wall_ms()
        is_old = abs(wall_ms - self._job_warnings_at_ms) >= WARNINGS_EVERY_MS
        if is_old or any(map(self._has_changed, self._named_jobs)):
            self._named_jobs = []
            self._job_warnings_at_ms = wall_ms
            self._job_warnings = [*self._warn_settled_ahead(wall_ms), *self._warn_of_old_flags(wall_ms)]
        return self._job_warnings

    def _has_changed(self, row: Job) -> bool:
        current = self._machine.job(row.tenant, row.name)
        return current is None or (current.revision, current.created_wall_ms) != (row.revision, row.created_wall_ms)

    def _warn_settled_ahead(self, wall_ms: int) -> list[str]:
        """Warn about jobs whose future due times were already processed, because a node's clock was ahead.

        Such a job is not due again until the real time passes the last processed due time.
        """
        ahead = [row for row in self._jobs() if waits_for_clock(row, wall_ms)]
        if not ahead:
            return []
        last = max(ahead, key=lambda row: row.settled_ms)
        self._named_jobs.append(last)
        return [
            f"{display.pluralize(len(ahead), 'job')} already scheduled up to a future time (job "
            f"{last.tenant}/{last.name}: {durations.utc(last.settled_ms)}) and not due until then: "
            f"{describe_repair(last)}"
        ]

    def _warn_of_old_flags(self, wall_ms: int) -> list[str]:
        """Warn about jobs that have been in shadow mode or had a canary for a long time."""
        found = []
        for row in self._jobs():
            if warning := job_specs.flag_warning(row.spec, wall_ms, row.flag_since_ms):
                found.append(f"job {row.tenant}/{row.name}: {warning}")
                if len(found) <= FLAGS_SHOWN_MAX:
                    self._named_jobs.append(row)
        if len(found) <= FLAGS_SHOWN_MAX:
            return found
        return [*found[:FLAGS_SHOWN_MAX], f"and {len(found) - FLAGS_SHOWN_MAX} more jobs"]

    def _jobs(self) -> Iterator[Job]:
        machine = self._runtime.proposer.machine
        for tenant in self._runtime.settings.tenants:
            yield from walk(partial(machine.jobs, tenant, ""), "", lambda row: row.name)

    def _peers(self, peers: Mapping[str, tuple[bool, int, int]]) -> list[cluster_pb2.PeerStatus]:
        addresses = self._runtime.node.contacts().addresses
        health = self._runtime.assess_members()
        return [
            cluster_pb2.PeerStatus(
                node_id=peer,
                address=addresses.get(peer, ""),
                connected=health[peer].connected,
                problem=health[peer].problem,
                match_index=match_index,
                last_contact_ms=contact_ms,
            )
            for peer, (_, match_index, contact_ms) in sorted(peers.items())
        ]

    async def transfer_leadership(
        self, request: cluster_pb2.TransferLeadershipRequest, caller: Caller
    ) -> cluster_pb2.TransferLeadershipResponse:
        runtime = self._runtime
        to = check.optional_identifier(request.to_node_id, "to_node_id", check.NODE_ID_BYTES_MAX) or None
        reason = check.text(request.reason, "reason", field_bounds.REASON_BYTES_MAX)
        note = commands.AuditOperation(actor=caller.actor_of(request.actor) if request.actor else "", reason=reason)
        nodes = sorted(runtime.node.roster().addresses)
        if to is not None and to not in nodes:
            raise problem(Problem.NODE_NOT_FOUND, f"there is no node {to} in this cluster", nodes=",".join(nodes))

        # The result is the reason for a failure, or None. A timeout cancels the future before the callback runs.
        transferred: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()

        def on_finished(failure: str | None) -> None:
            if not transferred.done():
                transferred.set_result(failure)

        runtime.node.transfer_leadership(to, on_finished)
        try:
            async with asyncio.timeout(caller.timeout_ms / 1000):
                failed = await transferred
                if failed is not None and TRANSFER_TIMED_OUT in failed:
                    raise outcome_unknown(f"{failed}, but may still do so", "DEADLINE")
                if failed is not None:
                    leader = runtime.node.status().leader or ""
                    raise problem(Problem.LEADERSHIP_NOT_TRANSFERRED, failed, leader=leader)
        except TimeoutError:
            raise outcome_unknown("timed out waiting for the leadership transfer", "DEADLINE") from None
        status = runtime.node.status()
        self._audit(caller, status.leader or "", note)
        return cluster_pb2.TransferLeadershipResponse(leader_id=status.leader or "", term=status.term)

    async def take_snapshot(
        self, _: cluster_pb2.TakeSnapshotRequest, caller: Caller
    ) -> cluster_pb2.TakeSnapshotResponse:
        taken: asyncio.Future[tuple[int, int, str | None]] = asyncio.get_running_loop().create_future()

        def on_snapshot(index: int, size_bytes: int, error: str | None) -> None:
            if not taken.done():
                taken.set_result((index, size_bytes, error))

        self._runtime.node.take_snapshot(on_snapshot)
        try:
            index, size_bytes, error = await asyncio.wait_for(taken, caller.timeout_ms / 1000)
        except TimeoutError:
            raise outcome_unknown("timed out waiting for the snapshot; it is still being written", "DEADLINE") from None
        if error is not None:
            raise problem(Problem.SNAPSHOT_FAILED, error)
        self._audit(caller, self._runtime.settings.node_id)
        return cluster_pb2.TakeSnapshotResponse(snapshot_index=index, size_bytes=size_bytes)

    async def save_backup(self, request: cluster_pb2.SaveBackupRequest, caller: Caller, writer: Writer) -> None:
        async with self._saving:  # one backup at a time: each can need as much memory as the state
            await self._send_backup(writer, linearizable=is_linearizable(request))
        self._audit(caller, self._runtime.settings.node_id)

    async def _send_backup(self, writer: Writer, *, linearizable: bool) -> None:
        if linearizable:
            await self._reads.wait_until_current(BACKUP_CONFIRM_MS)
        try:
            async with aclosing(self._runtime.backup()) as blocks:
                async for block, fraction in blocks:
                    for start in range(0, len(block), BACKUP_PART_BYTES):
                        data = block[start : start + BACKUP_PART_BYTES]
                        async with asyncio.timeout(BACKUP_STALL_S):
                            await writer.write(cluster_pb2.SaveBackupResponse(data=data, fraction_done=fraction))
        except StoreError as error:
            raise problem(Problem.SNAPSHOT_FAILED, str(error)) from error
        except TimeoutError:
            message = f"the caller has read nothing of the backup for {BACKUP_STALL_S} s"
            raise problem(Problem.SNAPSHOT_FAILED, message) from None

    async def get_digest(self, _: cluster_pb2.GetDigestRequest, __: Caller) -> cluster_pb2.GetDigestResponse:
        info = self._reads.info(linearizable=False)
        return cluster_pb2.GetDigestResponse(digest=await self._runtime.digest(), read=info)
