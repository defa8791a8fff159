"""Tracks the state of a development cluster by polling every node and following the change stream."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from dataclasses import dataclass, field

import grpc
import grpc.aio
from tenure._base.errors import from_rpc_error
from tenure.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    job_pb2,
    lease_pb2,
    lease_pb2_grpc,
    overview_pb2,
    overview_pb2_grpc,
    session_pb2,
    session_pb2_grpc,
    watch_pb2,
    watch_pb2_grpc,
)

from sidecar.dev.cluster import JOBS, NODES, DevCluster
from sidecar.dev.effects import EffectChecker, Effects, Tally
from sidecar.dev.errors import DevError
from sidecar.dev.jobs import LOCAL, POLL_TIMEOUT_S, Jobs, JobsSnapshot, definitions_of, list_all
from sidecar.dev.sidecars import CHANNEL_OPTIONS
from sidecar.text import display
from sidecar.text.elections import name_or_family

UNREADABLE_PAUSE_S = 5.0
POLL_S = 0.25
CALL_TIMEOUT_S = 1.0
EVENTS_MAX = 200
RETRY_S = 0.5
# The watch on the change stream moves to the next node this often. Otherwise a watch on a partitioned node would
# deliver nothing until the partition heals.
WATCH_S = 2.0

Status = cluster_pb2.GetStatusResponse
LEADER = cluster_pb2.NODE_ROLE_LEADER


@dataclass
class Observed:
    """The last observed state of the cluster. ``statuses`` contains only the nodes that responded."""

    statuses: dict[str, Status] = field(default_factory=dict)
    sessions: list[session_pb2.Session] = field(default_factory=list)
    agents: dict[str, str] = field(default_factory=dict)  # The result of ``DevCluster.identify``, by session id.
    leases: list[lease_pb2.Lease] = field(default_factory=list)
    work: JobsSnapshot = field(default_factory=JobsSnapshot)
    # The selected job. Keyboard shortcuts, and commands that name no job, act on it. Empty until a job is known.
    chosen: str = ""
    tally: Tally = field(default_factory=Tally)
    events: deque[watch_pb2.Event] = field(default_factory=lambda: deque(maxlen=EVENTS_MAX))
    # Outcomes that their jobs do not list among the latest, as after a retry or a long run. The view removes them.
    late_outcomes: deque[job_pb2.Occurrence] = field(default_factory=lambda: deque(maxlen=EVENTS_MAX))
    # Recent messages about user commands and process exits. ``noted`` counts all messages so far.
    notes: deque[str] = field(default_factory=lambda: deque(maxlen=EVENTS_MAX))
    noted: int = 0
    dashboard: str = ""  # the link to the dashboard, once its access token exists

    def note(self, text: str) -> None:
        self.notes.append(f"{time.strftime('%H:%M:%S')} {display.one_line(text)}")
        self.noted += 1

    @property
    def leader(self) -> str:
        """The leader with the highest term. A leader of an older term may not know yet that it was replaced."""
        leaders = [(status.term, name) for name, status in self.statuses.items() if status.role == LEADER]
        _, leader = max(leaders, default=(0, ""))
        return leader

    @property
    def term(self) -> int:
        return max((status.term for status in self.statuses.values()), default=0)

    @property
    def holder_agent(self) -> str:
        """The name of the agent that is running the selected job, or "" if the job is not running.

        The name is the cluster's own label, because an agent can report any name.
        """
        run = self.work.run(self.chosen)
        return self.label(run) if run else ""

    def label(self, owner: job_pb2.Run | lease_pb2.LeaseHolder) -> str:
        """Return the label of the agent that has a run or a lease, or else the name that it reports."""
        return self.agents.get(owner.session_id) or owner.agent or owner.session_id

    @property
    def elections(self) -> list[lease_pb2.Lease]:
        """The elections, or else the plain exclusive leases, with which a program can elect too. A family has one."""
        declared = {name_or_family(lease): lease for lease in self.leases if lease.HasField("election")}
        return list(declared.values()) or [lease for lease in self.leases if lease.capacity == 1]

    @property
    def elected(self) -> lease_pb2.LeaseHolder | None:
        """The leader of the first election that has one."""
        return next((lease.holders[0] for lease in self.elections if lease.holders), None)

    @property
    def token(self) -> int:
        run = self.work.run(self.chosen)
        return run.token if run else 0

    def choose_next(self) -> str:
        """Select the next job in alphabetical order and return its name."""
        names = sorted(self.work.jobs)
        if self.chosen in names:
            next_position = (names.index(self.chosen) + 1) % len(names)
            self.chosen = names[next_position]
        elif names:
            self.chosen = names[0]
        return self.chosen


class Observer:
    """Keeps ``seen`` up to date until ``stop``, and applies the example jobs as soon as there is a leader."""

    def __init__(self, cluster: DevCluster, seen: Observed) -> None:
        self.seen = seen
        self._cluster = cluster
        self._channels = {
            name: grpc.aio.insecure_channel(cluster.address(name), options=CHANNEL_OPTIONS) for name in NODES
        }
        self._effects = Effects(cluster.folder.ledger)
        self._checker = EffectChecker()
        self._started_ms = time.time() * 1_000
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(work) for work in (self._poll(), self._watch(), self._apply_jobs())]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.gather(*(channel.close() for channel in self._channels.values()))

    def raise_if_failed(self) -> None:
        """Re-raise the exception of a background task that has failed."""
        for task in self._tasks:
            if not task.done() or task.cancelled():
                continue
            error = task.exception()
            if error is not None:
                raise error

    async def refresh(self) -> Observed:
        """Poll the cluster once and return the updated state."""
        statuses = await asyncio.gather(*(self._status(name) for name in NODES))
        self.seen.statuses = {name: status for name, status in zip(NODES, statuses, strict=True) if status}
        if node := self._most_current_node():
            await self._poll_work(node)
        # Read effects after polling the cluster. EffectChecker.tally explains why.
        self._checker.take(self._effects.read_new())
        self.seen.tally = self._checker.tally(self.seen.work.over())
        return self.seen

    def jobs(self) -> Jobs:
        """Return a job client for the leader, or else for any responding node. Raise DevError if none responds."""
        node = self.seen.leader or self._most_current_node()
        if not node:
            raise DevError("no node answers")
        return Jobs(self._channels[node], self._cluster.tenant)

    async def _apply_jobs(self) -> None:
        """Apply the example job file as soon as the cluster can take it. Raise DevError if the jobs are rejected."""
        if self._cluster.examples is None:
            return
        definitions = definitions_of(self._cluster.examples / JOBS)
        has_announced_wait = False
        while True:
            if not self.seen.leader:
                await asyncio.sleep(POLL_S)
                continue
            try:
                applied = await self.jobs().apply(definitions)
                break
            except grpc.aio.AioRpcError as error:
                # A new cluster reaches its feature level only once all nodes are connected.
                if from_rpc_error(error, error.trailing_metadata()).reason == "NOT_ENABLED_YET":
                    if not has_announced_wait:
                        self.seen.note(
                            f"{JOBS} will be applied when the cluster has enabled the features that it needs"
                        )
                    has_announced_wait = True
                elif error.code() in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION):
                    raise DevError(f"{JOBS}: {error.details()}") from error
            await asyncio.sleep(POLL_S)
        self.seen.note("applied " + ", ".join(f"{job.name} revision {job.revision}" for job in applied))

    async def _poll(self) -> None:
        while True:
            try:
                await self.refresh()
            except OSError as error:  # A crowd on a link's port can use up the open files for a moment.
                self.seen.note(f"cannot read the effects, so their count is outdated: {error}")
                await asyncio.sleep(UNREADABLE_PAUSE_S)
            await asyncio.sleep(POLL_S)

    async def _status(self, name: str) -> Status | None:
        if not self._cluster.nodes[name].running:
            return None
        try:
            return await cluster_pb2_grpc.ClusterServiceStub(self._channels[name]).GetStatus(
                cluster_pb2.GetStatusRequest(), timeout=CALL_TIMEOUT_S
            )
        except grpc.aio.AioRpcError:
            return None

    def _most_current_node(self) -> str:
        """Return the most up-to-date node. A partitioned node may be far behind."""
        candidates = [(status.applied_index, name) for name, status in self.seen.statuses.items()]
        _, node = max(candidates, default=(0, ""))
        return node

    async def _poll_work(self, node: str) -> None:
        """Read the jobs and the leases, and then the sessions, so that each holder is shown with its label."""
        seen = self.seen
        channel = self._channels[node]
        tenant = self._cluster.tenant
        list_sessions = session_pb2_grpc.SessionServiceStub(channel).ListSessions
        with contextlib.suppress(grpc.aio.AioRpcError):
            work = await Jobs(channel, tenant).poll()
            leases = await _list_leases(channel, tenant)
            request = session_pb2.ListSessionsRequest(tenant=tenant, consistency=LOCAL)
            seen.sessions = await list_all(list_sessions, request, "sessions")
            seen.work = work
            seen.leases = leases
            # A session keeps its label after its process has died, and a holder's session may have just ended.
            holders = {holder.session_id for lease in leases for holder in lease.holders}
            seen.agents = {each: seen.agents.get(each, "") for each in holders} | {
                each.session_id: seen.agents.get(each.session_id) or self._cluster.identify(each)
                for each in seen.sessions
            }
            if seen.chosen not in work.jobs:
                seen.choose_next()

    async def _watch(self) -> None:
        """Follow the change stream. When a watch ends, continue from the same revision on the next node."""
        revision = 0
        while True:
            statuses = self.seen.statuses  # a poll may replace them during a watch
            connected = [name for name in statuses if not self._cluster.mesh.cut_off(name)]
            for name in connected:
                if revision == 0:  # This is the first watch, or the previous revision is no longer retained.
                    revision = self._first_revision(statuses[name])
                revision = await self._watch_on(name, revision)
            await asyncio.sleep(RETRY_S)

    @staticmethod
    def _first_revision(status: Status) -> int:
        """Return the revision at which a new watch starts, so that it includes the recent events."""
        return max(1, status.revision - EVENTS_MAX)

    async def _watch_on(self, name: str, revision: int) -> int:
        """Watch on one node. Return the revision to continue from, or 0 if it is no longer retained."""
        request = watch_pb2.WatchRequest(tenant=self._cluster.tenant, from_revision=revision)
        try:
            async for answer in watch_pb2_grpc.WatchServiceStub(self._channels[name]).Watch(request, timeout=WATCH_S):
                self.seen.events.extend(answer.events)
                revision = answer.revision + 1
                for event in answer.events:
                    await self._fetch_if_late(event)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.OUT_OF_RANGE:
                return 0
        return revision

    async def _fetch_if_late(self, event: watch_pb2.Event) -> None:
        """Fetch the outcome that an event announces, if the occurrence is too old to appear in a poll."""
        job = self.seen.work.jobs.get(event.subject)
        is_new_outcome = event.kind == watch_pb2.EVENT_KIND_OCCURRENCE_ENDED and event.wall_ms >= self._started_ms
        if is_new_outcome and job and job.recent and event.due_wall_ms <= job.recent[-1].due_wall_ms:
            with contextlib.suppress(DevError, grpc.aio.AioRpcError):
                found = await self.jobs().explain(job.name, event.due_wall_ms)
                self.seen.late_outcomes.extend(each for each in found.occurrences if each.ended_wall_ms)


async def _list_leases(channel: grpc.aio.Channel, tenant: str) -> list[lease_pb2.Lease]:
    """Return the first page of leases. A family can fill many pages, so the overview stands in for the others."""
    request = lease_pb2.ListLeasesRequest(tenant=tenant, consistency=LOCAL)
    page = await lease_pb2_grpc.LeaseServiceStub(channel).ListLeases(request, timeout=POLL_TIMEOUT_S)
    if not page.next_page_token:
        return list(page.leases)
    everything = overview_pb2.GetOverviewRequest(tenant=tenant, page_size=1)
    now = await overview_pb2_grpc.OverviewServiceStub(channel).GetOverview(everything, timeout=POLL_TIMEOUT_S)
    return list({lease.name: lease for lease in (*now.leases, *page.leases, *now.leaders)}.values())
