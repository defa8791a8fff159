"""The checker for sick workers: work is kept from a failing replica exactly by the rules, and the overview names it.

It counts failures and deaths from commands and events (streaks.py, deaths.py). It relies on its profile, where all
workers serve ``SERVED`` and no job has a selector or a hold.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from chaos.sim.checkers.backoff import find_handler
from chaos.sim.checkers.deaths import DyingAgents
from chaos.sim.checkers.rotation import Queues
from chaos.sim.checkers.streaks import WHOLE, Attempt, Started, Streak, Streaks
from chaos.sim.checkers.twin import list_unblocked
from sidecar.core.commands import FailRun, OpenSession
from sidecar.core.jobs import occurrence_rows
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine
from sidecar.services.diagnoses import replica_views

SERVED = ("batch0", "batch3", "batch4", "*")
# Only this job has a schedule, and so deadlines that can suspend a backoff.
SCHEDULED = "batch2"
SINGLE = "batch4"  # the job without retries


class SickWorkerChecker:
    def __init__(self, jobs: Queues) -> None:
        self._jobs = jobs
        self._streaks = Streaks()
        self._dying = DyingAgents()
        # When each occurrence has last failed in each session, and whether that counted against the replica.
        self._failures: dict[tuple[str, int, int], dict[str, tuple[int, bool]]] = defaultdict(dict)
        self._forgetful: set[str] = set()  # the runs whose occurrence may have a full timeline

    def on_apply(self, host: str, now_ms: int, command: object, events: Sequence[Event], machine: Machine) -> None:
        """Check an applied request. ``machine`` has the state after it."""
        for event in events:
            if event.kind is Kind.RUN_ASSIGNED and machine.level >= 6:
                self._read_workers(machine)
                self._on_start(host, event, machine)
            elif event.kind is Kind.RUN_ENDED and event.run in self._streaks.runs:
                self._on_end(command, event)
            elif event.kind is Kind.RUN_ENDED and event.cause in ("failed", "timeout"):
                # The run started below level 6, so it is in no streak. Its retry still avoids this session.
                self._failures[event.subject, event.due_ms, event.sequence][event.session] = (event.cluster_ms, False)
            elif event.kind is Kind.SESSION_OPENED and isinstance(command, OpenSession):
                self._dying.open(event.session, command, event.cluster_ms)
            elif event.kind in (Kind.SESSION_CLOSED, Kind.SESSION_EXPIRED):
                self._streaks.table.pop(event.session, None)
                runs = [run for run in self._streaks.runs.values() if run.session == event.session]
                if runs and event.kind is Kind.SESSION_EXPIRED and self._streaks.level >= 7:
                    self._dying.expire(event.session, runs[-1].handler, event.cluster_ms)
        self._read_workers(machine)
        self._check_waits(host, now_ms, machine)
        self._check_names(host, now_ms, machine)

    def _read_workers(self, machine: Machine) -> None:
        streaks = self._streaks
        workers = [each for each in machine._workers.table.values() if each.jobs]
        streaks.level = machine.level
        streaks.stuck = {name for name, stalls in machine.stalls.items() if not all(each.lease for each in stalls)}
        streaks.serving = {each.session for each in workers}
        with_slots = (each.session for each in workers if each.slots)
        streaks.available = set(filter(machine._sessions.can_be_given_work, with_slots))

    def _attempt_of(self, row: Occurrence) -> Attempt:
        """Classify the attempt that an occurrence is running or waiting for."""
        attempts_max = self._jobs.jobs[row.tenant, row.job].spec.retry.attempts_max
        upcoming = row.state is not occurrence_rows.OccurrenceState.RUNNING
        if attempts_max == 1 and self._streaks.level >= 7:
            return "only"
        if row.attempt + upcoming == 1:
            return "first"
        return "last" if row.attempts_counted + upcoming >= max(attempts_max, 2) else "retry"

    def _on_start(self, host: str, event: Event, machine: Machine) -> None:
        streaks = self._streaks
        row = machine.occurrence(event.tenant, event.subject, event.due_ms, event.sequence)
        assert row is not None
        session = event.session
        handler = find_handler(SERVED, row.job)
        attempt = self._attempt_of(row)
        if streaks.failing(session, handler) and row.job != SCHEDULED:
            if why := streaks.why_held(session, handler, attempt, event.cluster_ms):
                self._jobs.violation("sick-worker", host, f"{session} gets {event.run} during its backoff ({why})")
            elif streaks.delaying(session, handler, attempt, event.cluster_ms):
                self._jobs.reach("failing replica released without evidence")
            elif streaks.has_failed(session, handler):
                self._jobs.reach("failing replica tried again")
            else:
                self._jobs.reach("failing replica tried another handler")
        claimed = self._jobs.runs[event.run].claimed
        streaks.start(event.run, Started(session, handler, event.cluster_ms, row.job != SINGLE), claimed=claimed)
        if len(row.steps) >= occurrence_rows.TIMELINE_MAX:
            self._forgetful.add(event.run)
        if not claimed:
            self._check_retry(host, event, row, handler)

    def _check_retry(self, host: str, event: Event, row: Occurrence, handler: str) -> None:
        # A full timeline forgets where the occurrence has failed.
        if ("run_ended", event.session, "failed") not in [(each.what, each.session, each.cause) for each in row.steps]:
            return
        for other in sorted(self._streaks.available.difference(self._failures[row.job, row.due_ms, row.sequence])):
            if not self._streaks.failing(other, handler) and self._jobs.has_slot(other, row.job):
                self._jobs.violation("sick-worker", host, f"{event.run} returns to {event.session}; {other} is free")

    def _on_end(self, command: object, event: Event) -> None:
        started = self._streaks.end(event.run)
        occurrence = (event.subject, event.due_ms, event.sequence)
        if event.cause in ("failed", "timeout"):
            is_ordinary = isinstance(command, FailRun) and command.retryable and not command.worker_stopped
            counts = is_ordinary or event.cause == "timeout"
            self._failures[occurrence][event.session] = (event.cluster_ms, counts)
            if counts:
                self._streaks.fail(started, occurrence, event.cluster_ms)
        elif event.cause == "succeeded":
            self._streaks.succeed(started, event.cluster_ms)
            self._dying.succeed(event.session, started.handler)
            for session, (failed_ms, counts) in self._failures[occurrence].items():
                for own in self._streaks.of(session, started.handler):
                    if own.failures and own.since_ms <= failed_ms and self._streaks.level >= 7:
                        own.may_be_redone = True
                        own.is_redone |= counts and event.run not in self._forgetful

    def _check_waits(self, host: str, now_ms: int, machine: Machine) -> None:
        """Check that work waits beside a free slot only for a reason that lasts until the machine's next tick."""
        for row in () if machine._starts.held_back else list_unblocked(machine):
            for session in sorted(self._streaks.available):
                if not self._jobs.has_slot(session, row.job):
                    continue
                until_ms = max(now_ms, (machine.next_deadline_ms() or 0) - 1)
                if why := self._streaks.why_held(
                    session, find_handler(SERVED, row.job), self._attempt_of(row), until_ms
                ):
                    self._jobs.reach(f"failing replica held back: {why}")
                else:
                    text = f"{row.job} waits until {until_ms} ms, although {session} may run it"
                    self._jobs.violation("sick-worker-held", host, text)

    def _list_suspects(self) -> Iterator[tuple[Streak, Streak]]:
        """Yield each failing streak that a witness has outdone, with the streak of each handler that it concerns."""
        streaks = self._streaks
        for session, rows in streaks.table.items():
            for own in rows.values():
                if own.delay_ms and streaks.is_outdone(own):
                    for each in rows.values() if own.handler == WHOLE else (own,):
                        is_part = each.handler != WHOLE and each.failures and each.failed_ms >= own.since_ms
                        if is_part and (each.polls or session in streaks.available):
                            yield own, each

    def _check_names(self, host: str, now_ms: int, machine: Machine) -> None:
        tenants = {tenant for tenant, _ in self._jobs.jobs}
        listed = [each for each in replica_views.list_sick(machine, tenants, now_ms, int) if not each.stall.lease]
        suspects = list(self._list_suspects())
        named = {(each.replica.session_id, each.handler) for each in listed if each.handler}
        # An entry states only one of a replica's handlers.
        allowed = named & {
            (each.session, each.handler) for own, each in suspects if own.may_be_redone or machine.level < 7
        }
        required = {own.session for own, _ in suspects if own.is_redone or machine.level < 7}
        expected = {
            "failing": required | {session for session, _ in allowed},
            "stuck": {name for name in self._streaks.stuck if machine._sessions.table[name].tenant in tenants},
            "dying": set(self._dying.list_named(now_ms)),
        }
        found: dict[str, set[str]] = {sign: set() for sign in expected}
        for each in listed:
            sign = "dying" if each.died else "failing" if each.handler else "stuck"
            found[sign].add(each.replica.session_id)
            self._jobs.reach(f"{sign} replica named")
        for sign, sessions in expected.items():
            if found[sign] != sessions:
                text = f"the overview names {sorted(found[sign])} as {sign}, instead of {sorted(sessions)}"
                self._jobs.violation("sick-worker-named", host, text)
        if named != allowed:
            self._jobs.violation("sick-worker-named", host, f"nothing proves the blame of {sorted(named - allowed)}")
