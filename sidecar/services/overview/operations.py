"""The overview of all jobs: which need attention, which are stopped, and which agents are working.

All jobs are scanned at most once a second, however many clients ask. The scan works in batches, so it does not block
the event loop. Between scans, a read first assesses the jobs that writes have changed (writes.py), so that it shows
every write that was confirmed before it. Responses are cached until the next scan or write.

Each lane (lanes.py) builds one response at a time. Callers that wait in a lane share all of it but the job list.
"""

from __future__ import annotations

import asyncio
import heapq
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import chain, islice
from typing import NamedTuple

from tenure.v1 import approval_pb2, dedup_pb2, job_pb2, lease_pb2, overview_pb2, switch_pb2
from tenure.v1.overview_pb2 import JobCause, JobCondition

from sidecar.core.commands import SwitchMode
from sidecar.core.extensions.access.audit import AuditEntry
from sidecar.core.extensions.budgets.budgets import Budget
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import ENDED, Occurrence, OccurrenceState
from sidecar.core.jobs.specification import Delivery
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.sealed import NotFetched
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Caller, allows_empty_tenant
from sidecar.services.calls.lanes import Lane, lane_of
from sidecar.services.calls.notices import FLEET
from sidecar.services.calls.pages import Page, in_batches
from sidecar.services.calls.turns import overloaded
from sidecar.services.cluster import Cluster
from sidecar.services.diagnoses import doubtful_successes, replica_views
from sidecar.services.diagnoses.caveats import describe_caveat
from sidecar.services.diagnoses.explain import Explainer, describe_default_decision, describe_deferral
from sidecar.services.diagnoses.failure_places import describe_place
from sidecar.services.diagnoses.health import RECENT_SCAN_MAX, HealthCheck, JobHealth
from sidecar.services.diagnoses.holds import JobHolds
from sidecar.services.diagnoses.token_warnings import warn_of_tokens
from sidecar.services.leases import Leases
from sidecar.services.limits import Limits
from sidecar.services.machine_resource import MachineResource
from sidecar.services.overview.attention import count_problems, list_attention
from sidecar.services.overview.changes import list_changes
from sidecar.services.overview.elections import walk_examples, walk_led, walk_notable
from sidecar.services.overview.groups import Group, group_by_cause, most_important
from sidecar.services.overview.history import AgentHistory, Counts, OccurrenceCounts, first_bucket, shown_state
from sidecar.services.overview.nodes import Nodes
from sidecar.services.overview.writes import find_changed_jobs, last_entry, list_writes
from sidecar.services.translate import approval_views, budget_views, job_specs
from sidecar.services.translate.excerpts import excerpt_of
from sidecar.services.translate.job_views import Views
from sidecar.story import path_holds
from sidecar.story.problems.jobs import describe_group
from sidecar.story.problems.listing import list_problems
from sidecar.text import clauses
from sidecar.text.durations import duration, utc
from sidecar.text.shell import Shell
from sidecar.text.warnings import is_problem, list_warnings

SCAN_INTERVAL_S = 1.0
# After a scan, wait at least this many times as long as the scan took. This bounds the share of CPU time for scans.
SCAN_PAUSE_FACTOR = 10
SCAN_READ_MS = 10_000  # for one job's sealed work
JOBS_STEP = 200
SUMMARIES_STEP = 50
HOLDS_STEP = 500
HOLDS_SORTED_MAX = 10_000  # for each job. A kill can hold a whole backlog, and callers wait for the scan.
SHOWN_MAX = 200
PAGE_MAX = 500
HOLDERS_MAX = 3
LOST_MAX = 10
RECENT_MAX = 12
LEASES_MAX = 10
LEADERS_MAX = 5
ELECTIONS_MAX = 50
COSTLIEST_MAX = 10
SICK_MAX = 50
KEYS_MAX = 10
KEY_ERROR_MAX = 1_000
SEARCH_BYTES_MAX = 256
# The number of cached responses. Each can take about 300 kB.
ANSWERS_MAX = 20


class _Budget(NamedTuple):
    row: Budget
    urgency: tuple[bool, float]
    is_used_up: bool


@dataclass
class _Scan:
    """The result of scanning one tenant."""

    found: dict[str, list[JobHealth]] = field(default_factory=dict)  # by name, with deleted jobs that have holds
    jobs: list[JobHealth] = field(default_factory=list)  # one entry for each job, sorted by name
    groups: list[Group] = field(default_factory=list)  # all problems of these jobs
    held: Counter[str] = field(default_factory=Counter)  # by job
    budgets: dict[Key, _Budget] = field(default_factory=dict)

    @cached_property
    def search_texts(self) -> dict[str, str]:
        return {health.job.name: _search_text(health) for health in self.jobs}


@dataclass
class _Assessed:
    """The result of assessing one job."""

    holds: list[JobHealth]
    found: list[JobHealth] = field(default_factory=list)
    counted: tuple[Job, Counts] | None = None


@dataclass
class _Queue:
    """The callers of one lane, and the last totals that were built for one of them."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    totals: overview_pb2.GetOverviewResponse = field(default_factory=overview_pb2.GetOverviewResponse)
    visible: tuple[str, ...] = ()
    scans: dict[str, _Scan] | None = None
    began_s: float = 0.0


class Overviews(MachineResource):
    def _set_up(self) -> None:
        self._cluster = Cluster(self._runtime, self._notices, self._reads)
        self._leases = Leases(self._runtime, self._notices, self._reads)
        self._limits = Limits(self._runtime, self._notices, self._reads)
        self._views = Views(self._runtime)
        self._explainer = Explainer(self._runtime)
        self._nodes = Nodes(self._runtime)
        self._agent_history = AgentHistory(self._runtime)
        self._occurrence_counts = OccurrenceCounts(self._runtime)
        self._scans: dict[str, _Scan] = {}  # by tenant
        self._health_check = HealthCheck(self._machine, self._views)
        self._from_bucket = 0  # the oldest time bucket shown
        self._good_until_s = 0.0
        self._last_entry = 0  # of the audit log, when the latest scan or update began
        self._scan_task: asyncio.Task[None] | None = None
        self._queues: defaultdict[Lane, _Queue] = defaultdict(_Queue)
        self._answers: dict[tuple[bytes, tuple[str, ...]], asyncio.Task[overview_pb2.GetOverviewResponse]] = {}

    @allows_empty_tenant
    async def get_overview(
        self, request: overview_pb2.GetOverviewRequest, caller: Caller
    ) -> overview_pb2.GetOverviewResponse:
        check.number(request.page_size, "page_size", 0, PAGE_MAX)
        check.text(request.search, "search", SEARCH_BYTES_MAX)
        check.text(request.group_id, "group_id", SEARCH_BYTES_MAX)
        await self._reads.catch_up(caller.timeout_ms)
        arrived_s = self._runtime.clock.monotonic_s()
        await self._refresh(caller)
        # A response depends on the request and on the tenants and access tokens that the caller may see.
        of_tokens = warn_of_tokens(self._machine.tokens(), caller.peer, self._runtime.clock.wall_ms())
        visible = (caller.peer.access.tenant, *caller.tenants, *of_tokens)
        cache_key = (request.SerializeToString(deterministic=True), visible)
        answer = self._answers.get(cache_key)
        if answer is None:
            lane = lane_of(request, caller)
            answer = asyncio.create_task(self._answer(request, caller, visible, self._queues[lane], arrived_s))
            answer.add_done_callback(partial(self._forget_failure, cache_key))
            if len(self._answers) < (ANSWERS_MAX if lane.is_status else ANSWERS_MAX // 2):
                self._answers[cache_key] = answer
        return await asyncio.shield(answer)

    def _forget_failure(
        self, cache_key: tuple[bytes, tuple[str, ...]], answer: asyncio.Task[overview_pb2.GetOverviewResponse]
    ) -> None:
        if answer.cancelled() or answer.exception():
            self._answers.pop(cache_key, None)

    # ---- scanning ----------------------------------------------------------------------------------------------------

    async def _refresh(self, caller: Caller) -> None:
        """Bring the scan up to date. Concurrent callers share the work, and one that leaves does not cancel it."""
        if self._scan_task is not None and list_writes(self._machine, self._last_entry):
            await asyncio.shield(self._scan_task)  # It may have passed the jobs that these writes have changed.
        if self._scan_task is None:
            is_due = self._runtime.clock.monotonic_s() >= self._good_until_s
            writes = [] if is_due else list_writes(self._machine, self._last_entry)
            self._last_entry = last_entry(self._machine)
            if not is_due and not writes:
                return
            self._scan_task = asyncio.create_task(self._scan(writes, caller.within(SCAN_READ_MS)))
            self._scan_task.add_done_callback(self._on_scan_done)
        await asyncio.shield(self._scan_task)

    def _on_scan_done(self, _: asyncio.Task[None]) -> None:
        self._scan_task = None

    async def _scan(self, writes: list[AuditEntry], caller: Caller) -> None:
        """Scan what ``writes`` have changed, or else everything, and publish the results together.

        The longer a scan of everything takes, the later the next one is.
        """
        clock = self._runtime.clock
        from_bucket = first_bucket(self._views.wall_ms())
        scans = {}
        took_s = 0.0  # excludes the time in which other tasks run between the batches
        began_s = clock.monotonic_s()
        for tenant in (FLEET, *self._runtime.settings.tenants):
            old = self._scans[tenant] if writes else _Scan()
            own = [row for row in writes if row.tenant in (FLEET, tenant)]
            scan = scans[tenant] = _Scan(old.found, old.jobs, old.groups, old.held)
            names = find_changed_jobs(self._machine, own, old.found) if writes else None
            for read in chain(self._scan_jobs(tenant, scan, names, from_bucket), self._scan_budgets(tenant, scan, old)):
                if read is not None:
                    await self._reads.read_sealed(caller, read)
                    continue
                took_s += clock.monotonic_s() - began_s
                await asyncio.sleep(0)
                began_s = clock.monotonic_s()
        took_s += clock.monotonic_s() - began_s

        self._occurrence_counts.forget(from_bucket)
        self._scans = scans
        self._from_bucket = from_bucket
        self._answers.clear()
        if not writes:
            self._good_until_s = clock.monotonic_s() + max(SCAN_INTERVAL_S, took_s * SCAN_PAUSE_FACTOR)

    def _scan_jobs(
        self, tenant: str, scan: _Scan, names: set[str] | None, from_bucket: int
    ) -> Iterator[Callable[[], None] | None]:
        """Replace the entries of these jobs, or of all.

        Yield each read that needs the disk, and None after each batch, so that the event loop can run.
        """
        held = set(self._machine.jobs_with_history(tenant, "", "", held=True))
        if names is None:
            names = {*scan.found, *held, *(job.name for job in self._machine.jobs(tenant, "", "", sys.maxsize))}
        if not names:
            return
        before = _list_problems(scan.found, names)
        scan.found = dict(scan.found)  # Responses that are being built still use the old ones.
        scan.held = scan.held.copy()
        work = 0
        for name in sorted(names):
            scan.held.pop(name, None)
            assessed = _Assessed((yield from self._scan_holds(tenant, name, scan)) if name in held else [])
            try:
                self._assess(tenant, name, from_bucket, assessed)
            except NotFetched:
                yield partial(self._assess, tenant, name, from_bucket, assessed)
            if assessed.counted is not None:
                self._occurrence_counts.update_job(*assessed.counted)
            if assessed.found:
                scan.found[name] = assessed.found
            else:
                scan.found.pop(name, None)
            work += 1 + scan.held.get(name, 0)
            if work >= JOBS_STEP or self._machine.has_sweep(tenant, name):  # A sweep can take as long as a batch.
                work = 0
                yield None
        # The first entry stands for the job as a whole. A deleted job's stand-in has revision 0.
        scan.jobs = [health for name in sorted(scan.found) if (health := scan.found[name][0]).job.revision]
        if _list_problems(scan.found, names) != before:
            scan.groups = yield from group_by_cause(_list_problems(scan.found, scan.found))

    def _assess(self, tenant: str, name: str, from_bucket: int, into: _Assessed) -> None:
        job = self._machine.job(tenant, name)
        into.counted = None if job is None else (job, self._occurrence_counts.count_job(job, from_bucket))
        into.found = into.holds if job is None else self._health_check.assess(job, into.holds)

    def _scan_holds(self, tenant: str, name: str, scan: _Scan) -> Generator[None, None, list[JobHealth]]:
        """Return a job's held problems, and count its holds in ``scan``. Yield after each HOLDS_STEP of them."""
        holds = JobHolds(self._machine, tenant, name)
        before = None
        while rows := self._machine.occurrences(tenant, name, before, HOLDS_STEP, held=True):
            if scan.held[name] >= HOLDS_SORTED_MAX:
                unsorted = max(len(rows), dict(self._machine.count_holds())[tenant, name] - scan.held[name])
                holds.add_unsorted(rows[0], unsorted)
                scan.held[name] += unsorted
                break
            for row in rows:
                holds.add(row)
            scan.held[name] += len(rows)
            if len(rows) == HOLDS_STEP:
                yield
            before = (rows[-1].due_ms, rows[-1].sequence)
        return list(holds.describe())

    def _scan_budgets(self, tenant: str, scan: _Scan, old: _Scan) -> Iterator[None]:
        """Fill in the budgets. Those that have not changed since ``old`` are copied from it."""
        keys = list(self._machine.budgets.order.after(tenant, "", ""))
        for start in range(0, len(keys), JOBS_STEP):
            yield
            for stored in self._machine.budgets.rows(keys[start : start + JOBS_STEP]):
                known = old.budgets.get(stored.key)
                if known is None or known.row is not stored:  # Rows are immutable, so each change makes a new object.
                    row = stored.at(self._views.wall_ms(), self._machine.revision)
                    known = _Budget(stored, budget_views.urgency(self._machine, row), budget_views.is_used_up(row))
                scan.budgets[stored.key] = known

    # ---- building the response ---------------------------------------------------------------------------------------

    async def _answer(
        self,
        request: overview_pb2.GetOverviewRequest,
        caller: Caller,
        visible: tuple[str, ...],
        queue: _Queue,
        arrived_s: float,
    ) -> overview_pb2.GetOverviewResponse:
        """Build the overview of the caller's tenants from the last scan. Filters and paging apply only to ``jobs``."""
        scope = ("overview", caller.tenant, request.search, request.group_id, *map(str, sorted(request.conditions)))
        page = Page(scope, request.page_size, request.page_token)
        queued_s = self._runtime.clock.monotonic_s()
        async with queue.lock:
            now_s = self._runtime.clock.monotonic_s()
            if now_s - queued_s > caller.timeout_ms / 2000:
                raise overloaded(now_s - queued_s)
            scans = self._scans
            tenants = [tenant for tenant in sorted(caller.tenants) if tenant in scans]
            is_shared = queue.began_s > arrived_s and queue.visible == visible and queue.scans is scans
            if not is_shared:
                queue.totals = await self._build_totals(caller, tenants, scans)
                queue.visible = visible
                queue.scans = scans
                queue.began_s = now_s
            answer = overview_pb2.GetOverviewResponse()
            answer.CopyFrom(queue.totals)
            matches = (health for tenant in tenants for health in _select_jobs(request, scans[tenant]))
            wanted: list[JobHealth] = await self._reads.run_as_listing(caller, partial(list, matches))
            shown = await self._summarize(_jobs_after(wanted, page.after)[: page.limit], caller)
        answer.jobs.extend(page.fill(shown, lambda job: f"{job.tenant}/{job.name}", lambda job: job))
        answer.jobs_total = len(wanted)
        answer.next_page_token = page.next_token
        for job in answer.jobs:
            if job.cause and request.search == f"{job.tenant}/{job.name}":
                alone = overview_pb2.JobGroup(count=1, example=job, sentence=f"{request.search}: {job.explanation}.")
                job.problem.CopyFrom(describe_group(alone, Shell()))
        return answer

    async def _summarize(self, jobs: list[JobHealth], caller: Caller) -> list[overview_pb2.JobSummary]:
        summaries: list[overview_pb2.JobSummary] = []
        async for batch in in_batches(jobs, SUMMARIES_STEP):
            summaries += await self._reads.run_as_listing(caller, partial(self._list_summaries, batch))
        return summaries

    def _list_summaries(self, jobs: Iterable[JobHealth]) -> list[overview_pb2.JobSummary]:
        return [self._summary(health) for health in jobs]

    async def _build_totals(
        self, caller: Caller, tenants: list[str], scans: dict[str, _Scan]
    ) -> overview_pb2.GetOverviewResponse:
        """Build all of an overview but its job list."""
        status = await self._cluster.describe(caller)
        await asyncio.sleep(0)
        scan = [health for tenant in tenants for health in scans[tenant].jobs]
        groups = [group for tenant in tenants for group in scans[tenant].groups]
        postponed = [health for health in scan if health.postponed]
        shown_postponed = await self._summarize(postponed[:SHOWN_MAX], caller)
        costliest = await self._summarize(self._costliest(scan), caller)
        shown_groups = []
        for group in most_important(groups):
            await asyncio.sleep(0)
            place = await self._reads.read_sealed(caller, partial(describe_place, self._machine, group.members))
            example = await self._reads.read_sealed(caller, partial(self._example, group.members[0]))
            shown_groups.append(group.message(example, place, lone_tenant=len(tenants) == 1))
        await asyncio.sleep(0)

        all_switches = self._machine.switches(tenant=None, include_ended=False, after="", limit=sys.maxsize)
        switches = [row for row in all_switches if row.tenant in (FLEET, *tenants)]
        problems = [health for group in groups for health in group.members]
        held = sum(scans[tenant].held.total() for tenant in tenants)

        may_see_all_tenants = not caller.peer.access.tenant
        nodes = list(self._nodes.all(warnings=may_see_all_tenants))
        sick = replica_views.list_sick(self._machine, tenants, self._views.now_ms(), self._explainer.wall_ms_of)
        scanned = {key: each for owner in (FLEET, *tenants) for key, each in scans[owner].budgets.items()}
        used_up = [key for key, each in scanned.items() if each.is_used_up]
        blocking = {("" if each.fleet_budget else each.example.tenant, each.budget) for each in shown_groups}
        most_urgent = heapq.nlargest(SHOWN_MAX, scanned, key=lambda key: (key in blocking, scanned[key].urgency))
        budgets = budget_views.budgets(self._machine, most_urgent, tenants, self._views.wall_ms())
        budget_views.hide_targets(budgets)
        budget_views.add_shortages(budgets, (each.shortage for each in problems if each.shortage is not None))
        await asyncio.sleep(0)
        approvals = await self._reads.read_sealed(caller, partial(self._list_approvals, tenants))
        doubtful = await self._reads.read_sealed(
            caller, partial(doubtful_successes.summarize, self._machine, tenants, self._views.now_ms())
        )
        approvals_total = self._machine.count_approvals(tenants)
        await asyncio.sleep(0)
        all_limits = self._machine.shared_limits(tenant=None)
        shared = [(row, running) for row, running in all_limits if row.tenant in (FLEET, *tenants)]
        leases = self._list_leases(tenants, LEASES_MAX + 1)  # The extra one shows that there are more.
        elections = {key: each for key, each in self._machine.election_index.list_troubles() if key[0] in tenants}
        examples = islice(walk_examples(elections.values()), ELECTIONS_MAX)
        leaders = islice(walk_led(self._machine, tenants), LEADERS_MAX)
        teams = list(self._teams(tenants, scans))
        doubts = [team.keys_in_doubt_total for team in teams if team.keys_in_doubt_total]
        answer = overview_pb2.GetOverviewResponse(
            troubled_total=sum(health.troubled for health in scan),
            switches=[self._views.switch(row) for row in switches[:SHOWN_MAX]],
            switches_total=len(switches),
            teams=teams,
            status=status,
            wall_ms=self._views.wall_ms(),
            changes=list_changes(self._machine.audit_entries(), {FLEET, *tenants}),
            nodes=nodes,
            notes=self._nodes.notes(),
            limits=self._nodes.limits(tenants),
            leases=leases[:LEASES_MAX],
            troubled_elections=[self._leases.lease_message(key, HOLDERS_MAX) for key in examples],
            more_leases=len(leases) > LEASES_MAX,
            lost=self._agent_history.last_lost(tenants, LOST_MAX),
            postponed=shown_postponed,
            sick_replicas=sick[:SICK_MAX],
            postponed_total=len(postponed),
            budgets=budgets,
            budgets_total=len(scanned),
            approvals=approvals,
            approvals_total=approvals_total,
            shared_limits=[self._limits.limit_message(row, running) for row, running in shared[:SHOWN_MAX]],
            shared_limits_total=len(shared),
            costliest=costliest,
            groups=shown_groups,
            attention=list_attention(problems, held, nodes, used_up, approvals_total, sick, elections, sum(doubts)),
            doubtful_successes=doubtful,
            groups_total=len(groups),
            causes=_count_jobs_by_cause(problems),
            leaders=[self._leases.lease_message(key, 1) for key in leaders],
            leaders_total=sum(self._machine.election_index.led_counts[tenant] for tenant in tenants),
        )
        answer.problems.extend(list_problems(answer, Shell()))
        full_limits = sum(map(is_problem, answer.limits))
        others = len(elections) + full_limits + len(sick) + len(doubts)
        answer.verdict.problems = count_problems(answer.attention, groups, others)
        answer.verdict.warnings.extend(list_warnings(answer.status, nodes, answer.limits))
        return answer

    def _list_approvals(self, tenants: list[str]) -> list[approval_pb2.Approval]:
        first = islice(self._machine.approvals(tenants), SHOWN_MAX)
        return [approval_views.approval(self._machine, row, listed=True) for row in first]

    def _list_leases(self, tenants: list[str], limit: int) -> list[lease_pb2.Lease]:
        """Return the leases that have a switch of their own, and then other notable ones."""
        stopped = list(islice((key for tenant in tenants for key in self._leases.walk_stopped(tenant)), limit))
        leases = [self._leases.lease_message(key, HOLDERS_MAX) for key in stopped]
        for lease in leases:
            if lease.HasField("election"):
                lease.election.ClearField("family")  # It stands only for itself.
        index = self._machine.election_index
        others = (key for key in walk_notable(self._machine, tenants) if (key[0], index.label(key)) not in stopped)
        return leases + [self._leases.lease_message(key, HOLDERS_MAX) for key in islice(others, limit - len(leases))]

    def _costliest(self, scan: Iterable[JobHealth]) -> list[JobHealth]:
        """Return the jobs with the highest total cost: by money, then by model tokens."""
        costs = self._machine.estimates.costs
        if not costs:
            return []
        with_cost = []
        totals = {}
        for health in scan:
            row = costs.get((health.job.tenant, health.job.name))
            if row and row.total:
                with_cost.append(health)
                totals[health.name] = (row.total.usd_micros, row.total.tokens)
        return heapq.nlargest(COSTLIEST_MAX, with_cost, key=lambda health: totals[health.name])

    def _teams(self, tenants: Iterable[str], scans: dict[str, _Scan]) -> Iterator[overview_pb2.Team]:
        at_work = self._machine.worker_counts()
        for tenant in tenants:
            workers, free_slots, runs = at_work.get(tenant, (0, 0, 0))
            scan = scans[tenant].jobs
            team = overview_pb2.Team(
                tenant=tenant,
                jobs=len(scan),
                troubled=sum(health.troubled for health in scan),
                agents=self._machine.usage["sessions"].used.get(tenant, 0),
                workers=workers,
                free_slots=free_slots,
                runs=runs,
                lately=self._occurrence_counts.summarize(tenant, self._from_bucket),
                keys_in_doubt_total=self._machine.key_alerts.count(tenant),
                keys_in_doubt=[
                    dedup_pb2.Record(tenant=tenant, key=row.key, attempt=row.attempt, error=row.error[:KEY_ERROR_MAX])
                    for row in self._machine.key_alerts.list_first(tenant, KEYS_MAX)
                ],
            )
            self._agent_history.fill_agent_counts(team)
            yield team

    def _example(self, health: JobHealth) -> overview_pb2.JobSummary:
        summary = self._summary(health)
        if health.about is not None:
            summary.payload_excerpt = excerpt_of(health.about.payload)
        return summary

    def _summary(self, health: JobHealth) -> overview_pb2.JobSummary:
        job = health.job
        about = health.about
        _, _, workers, free_slots = self._machine.job_counts(job.tenant, job.name)
        newest = self._machine.recent_listed(job.tenant, job.name, RECENT_SCAN_MAX, RECENT_MAX)
        recent = list(islice((row for row in newest if row.state in ENDED), RECENT_MAX))
        switch = self._machine.effective_switch(job.tenant, job.name)
        summary = overview_pb2.JobSummary(
            tenant=job.tenant,
            name=job.name,
            owner=job.spec.owner,
            runbook_url=job.spec.runbook_url,
            condition=health.condition,
            schedule_text=job_specs.brief(job.spec.schedule),
            next_due_wall_ms=max(0, job.next_due_ms),  # negative until the leader has computed it
            last_success_wall_ms=job.last_success_ms,
            workers=workers,
            free_slots=free_slots,
            recent=[job_pb2.OccurrenceState.ValueType(shown_state(self._machine, row)) for row in reversed(recent)],
            recent_held=[row.held for row in reversed(recent)],
            caveat=describe_caveat(self._machine, job, recent),
            awaiting_approval=self._machine.count_approvals((job.tenant,), job.name),
            revision=job.revision,
            cost=budget_views.job_cost(self._machine, job),
            cause=health.cause,
            failed_triggers=health.failed_triggers.total,
            can_retry=about is not None and about.state in ENDED and not self._machine.why_no_retry(about),
            at_most_once=job.spec.delivery is Delivery.AT_MOST_ONCE,
            switch_id=health.pause_id or ("" if switch is None else switch.switch),
            switch_mode=switch_pb2.SwitchMode.ValueType(switch.mode if switch else 0),
            disabled=job.spec.is_disabled,
            stopped_groups=self._machine.count_stopped(job.tenant, job.name)[0],
        )
        if health.troubled:
            summary.since_wall_ms = health.since_ms
            summary.otherwise = self._describe_default_outcome(health)
            parts = (self._explainer.describe_lateness(job), _describe_triggers(health), self._explain(health))
            summary.explanation = clauses.join(*parts)
        if about is not None:
            summary.due_wall_ms = about.due_ms
            summary.sequence = about.sequence
        if health.postponed is not None:
            summary.postponed_until_wall_ms = self._explainer.wall_ms_of(health.postponed.ready_ms)
            summary.postponed_by = describe_deferral(health.postponed).full
        return summary

    def _explain(self, health: JobHealth) -> str:
        """Explain a job's problem, or return "" if there is nothing to add to its condition."""
        job = health.job
        about = health.about
        if health.is_ahead:
            return f"a clock was ahead, so its due times through {utc(job.settled_ms)} count as processed"
        if health.cause == JobCause.JOB_CAUSE_BUDGET_MISSING:
            return f"it cannot run, because its budget {job.spec.budget} does not exist"
        if about is not None:
            return self._explainer.explain_occurrence(self._machine.job(job.tenant, job.name), about).full
        if health.shortage is not None:
            return f"its next occurrence cannot start, because the budget {health.shortage.text}"
        if health.cause != JobCause.JOB_CAUSE_NO_WORKER:
            return ""
        return self._explainer.explain_no_worker(job) if job.spec.selector else "no connected agent serves it"

    def _describe_default_outcome(self, health: JobHealth) -> str:
        """Describe what happens to the problem if nobody acts."""
        job = health.job
        about = health.about
        if health.condition == JobCondition.JOB_CONDITION_HELD:
            return self._describe_end_of_hold(about)
        if health.is_ahead:
            return "its schedule starts nothing until then, unless the job is exported, deleted and applied again"
        if health.failed_triggers.total:
            return "the work of these triggers stays undone, even if later occurrences succeed"
        if health.cause == JobCause.JOB_CAUSE_AUTOMATIC_PAUSE:
            return "its work stays queued until an operator ends the pause"
        if health.cause == JobCause.JOB_CAUSE_BUDGET_MISSING:
            return "it does not run until the budget is created"
        if switch := self._machine.effective_switch(job.tenant, job.name):
            what = "starts no new occurrence" if switch.mode is SwitchMode.DRAIN else "does not run again"
            return f"it {what} until switch {switch.switch} ends"
        if health.shortage is not None and not health.shortage.is_spent:
            return "it continues if other runs leave enough of what they have reserved"
        if health.shortage is not None and health.shortage.is_unconfirmed:
            end = utc(health.shortage.ends_wall_ms)
            return f"it can run again when the budget's unconfirmed cost is settled, or its window ends at {end}"
        if health.shortage is not None and health.shortage.can_ever_fit:
            return f"it can run again when the budget's window ends at {utc(health.shortage.ends_wall_ms)}"
        if health.shortage is not None:
            return "it does not run until the budget is raised"
        if about is not None and about.question is not None:  # The occurrence waits for approval.
            return describe_default_decision(about.question, duration(about.start_by_ms - self._views.now_ms()))
        if about is not None and about.state is OccurrenceState.PENDING:
            outcome = "is held for review" if self._machine.is_accepted(about) else "counts as missed"
            return f"it {outcome} in {duration(about.start_by_ms - self._views.now_ms())}"
        if about is not None and about.state in (OccurrenceState.RETRYING, OccurrenceState.RUNNING):
            return "it keeps trying until it succeeds or gives up"
        if job.next_due_ms > 0:
            return f"it is due again at {utc(job.next_due_ms)}"
        return "it is not due until it is enabled" if job.spec.is_disabled else "it is not scheduled to run again"

    def _describe_end_of_hold(self, row: Occurrence | None) -> str:
        if row is not None:
            _, doubts = self._machine.effect_counts(row)
            # Holds for leaving the recorded path count as doubts. Test whether they are the only ones.
            holds = self._machine.path_holds(row)
            if doubts and doubts == len(holds):
                return f"it stays held until an operator {path_holds.WORDS[path_holds.cause_of(holds[0].key)].until}"
            if doubts:
                others = "its group waits" if row.group else "later occurrences still run"
                return f"it stays held until its effects in doubt are settled; {others}"
            if row.group:
                return "its group waits until its held events are retried or given up"
        return "it stays held until an operator retries or resolves it"


def _list_problems(found: dict[str, list[JobHealth]], names: Iterable[str]) -> list[JobHealth]:
    return [health for name in names for health in found.get(name, ()) if health.troubled]


def _describe_triggers(health: JobHealth) -> str:
    count = health.failed_triggers.total
    triggers = "1 trigger with a payload" if count == 1 else f"{count} triggers with payloads"
    return f"{triggers} did not succeed" if count else ""


def _count_jobs_by_cause(problems: Iterable[JobHealth]) -> list[overview_pb2.CauseCount]:
    distinct_problems = {(health.cause, health.name) for health in problems}
    causes = Counter(cause for cause, _ in distinct_problems)
    return [overview_pb2.CauseCount(cause=cause, jobs=jobs) for cause, jobs in sorted(causes.items())]


def _select_jobs(request: overview_pb2.GetOverviewRequest, scan: _Scan) -> list[JobHealth]:
    """Return a tenant's jobs that match the request's group, search text and conditions."""
    selected = scan.jobs
    if request.group_id:
        selected = next((group.members for group in scan.groups if group.group_id == request.group_id), [])
    if conditions := set(request.conditions):
        selected = [health for health in selected if health.condition in conditions]
    if search := request.search.casefold():
        texts = scan.search_texts  # It lacks the deleted jobs of a group.
        selected = [health for health in selected if search in (texts.get(health.job.name) or _search_text(health))]
    return selected


def _search_text(health: JobHealth) -> str:
    return f"{health.name}\0{health.job.spec.owner}".casefold()


def _jobs_after(jobs: list[JobHealth], position: str) -> list[JobHealth]:
    """Return the jobs after the page position "TENANT/NAME". The first page has an empty position."""
    if not position:
        return jobs
    after = tuple(position.split("/", 1))
    return [health for health in jobs if (health.job.tenant, health.job.name) > after]
