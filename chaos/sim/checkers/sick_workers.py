"""The checker for sick workers: while a healthy replica exists, work moves to it, and the overview names the sick one.

It counts failures from commands and events. It relies on its profile, where all workers serve ``SERVED`` and no job has
a selector or a hold. The twin checks the opposite direction: that a backoff keeps no work waiting without cause.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from chaos.sim.checkers.backoff import find_handler
from chaos.sim.checkers.rotation import Queues
from sidecar.core.commands import FailRun
from sidecar.core.jobs.runs import standings
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine
from sidecar.services.translate import replica_views

SERVED = ("batch0", "*")
# Only this job has a schedule, and so deadlines that can suspend a backoff.
SCHEDULED = "batch2"


@dataclass
class _Replica:
    """One session's record at one handler."""

    failed: set[tuple[str, int, int]] = field(default_factory=set)
    has_succeeded: bool = False
    failed_ms: int = 0
    least_delay_ms: int = 1_000

    @property
    def is_failing(self) -> bool:
        return len(self.failed) >= 3


class SickWorkerChecker:
    def __init__(self, jobs: Queues) -> None:
        self._jobs = jobs
        self._replicas: dict[str, dict[str, _Replica]] = defaultdict(dict)  # by session and handler
        self._starts: dict[str, Event] = {}  # of the active runs
        self._failures: set[tuple[str, tuple[str, int, int]]] = set()  # (session, occurrence)

    def on_apply(self, host: str, command: object, events: Sequence[Event], machine: Machine) -> None:
        """Check an applied request. ``machine`` has the state after it."""
        for event in events:
            if event.kind is Kind.RUN_ASSIGNED and machine.level >= 6:
                self._on_start(host, event, machine)
            elif event.kind is Kind.RUN_ENDED and event.run in self._starts:
                self._on_end(command, event, machine)
            elif event.kind in (Kind.SESSION_CLOSED, Kind.SESSION_EXPIRED):
                self._replicas.pop(event.session, None)
        self._check_names(host, machine)

    def _on_start(self, host: str, event: Event, machine: Machine) -> None:
        handler = find_handler(SERVED, event.subject)
        handlers = self._replicas[event.session]
        replica = handlers.setdefault(handler, _Replica())
        healthy = self._find_healthy(handler, machine)
        if replica.is_failing and healthy and event.subject != SCHEDULED:
            self._jobs.reach("failing replica tried again")
            waited_ms = event.cluster_ms - replica.failed_ms
            running = [each.subject for each in self._starts.values() if each.session == event.session]
            is_second = any(find_handler(SERVED, job) == handler for job in running)
            if is_second or waited_ms < replica.least_delay_ms * min(event.attempt, 2):
                text = f"{event.session} gets {event.run} {waited_ms} ms after a failure, and runs {running}"
                self._jobs.violation("sick-worker", host, f"{text}; {healthy[0]} is healthy")
        self._starts[event.run] = event
        self._check_retry(host, event, healthy, machine)

    def _check_retry(self, host: str, event: Event, healthy: list[str], machine: Machine) -> None:
        occurrence = (event.subject, event.due_ms, event.sequence)
        row = machine.occurrence(event.tenant, *occurrence)
        # A full timeline forgets where the occurrence has failed.
        is_known = row is not None and any(
            each.what == "run_ended" and each.session == event.session and each.cause == "failed" for each in row.steps
        )
        if is_known and not self._jobs.runs[event.run].claimed:
            for other in healthy:
                if (other, occurrence) not in self._failures and self._jobs.has_slot(other, event.subject):
                    self._jobs.violation(
                        "sick-worker", host, f"{event.run} returns to {event.session}; {other} is free"
                    )

    def _on_end(self, command: object, event: Event, machine: Machine) -> None:
        start = self._starts.pop(event.run)
        occurrence = (event.subject, event.due_ms, event.sequence)
        if event.cause in ("failed", "timeout"):
            self._failures.add((event.session, occurrence))
        handler = find_handler(SERVED, event.subject)
        handlers = self._replicas[event.session]
        if len(handlers) > standings.HANDLERS_MAX:
            del handlers[next(iter(handlers))]
        replica = handlers.get(handler)
        if replica is None:
            return
        is_ordinary = isinstance(command, FailRun) and command.retryable and not command.worker_stopped
        if event.cause == "succeeded":
            self._replicas[event.session][handler] = _Replica(has_succeeded=True)
        elif event.cause == "timeout" or (event.cause == "failed" and is_ordinary):
            # A start without a substitute may have skipped the delay, so only the first doubling is certain.
            has_waited = event.cause == "failed" and start.cluster_ms >= replica.failed_ms + 1_000
            if replica.is_failing and has_waited and self._find_healthy(handler, machine):
                replica.least_delay_ms = 2_000
            replica.failed.add(occurrence)
            replica.failed_ms = event.cluster_ms

    def _find_healthy(self, handler: str, machine: Machine) -> list[str]:
        """Return the available workers whose latest run of the handler has succeeded."""
        records = ((session, handlers.get(handler)) for session, handlers in self._replicas.items())
        proven = (session for session, each in records if each and each.has_succeeded and not each.failed)
        return [session for session in proven if session not in machine.stalls and _is_available(machine, session)]

    def _check_names(self, host: str, machine: Machine) -> None:
        tenants = {tenant for tenant, _ in self._jobs.jobs}
        listed = replica_views.list_sick(machine, tenants, 0, int)
        named = {(each.replica.session_id, each.handler) for each in listed if not each.stall.lease}
        stuck = [session for session, stalls in machine.stalls.items() if not all(each.lease for each in stalls)]
        required = {(session, "") for session in stuck if machine._sessions.table[session].tenant in tenants}
        allowed = set(required)
        records = [(name, *each) for name, handlers in self._replicas.items() for each in handlers.items()]
        working = {handler for _, handler, replica in records if not replica.failed}
        for session, handler, replica in records:
            if replica.is_failing and handler in working:
                allowed.add((session, handler))
                if _is_available(machine, session) and self._find_healthy(handler, machine):
                    required.add((session, handler))
        if not required <= named <= allowed:
            text = f"the overview omits {sorted(required - named)}, and blames {sorted(named - allowed)}"
            self._jobs.violation("sick-worker-named", host, text)


def _is_available(machine: Machine, session: str) -> bool:
    worker = machine.worker(session)
    return worker is not None and worker.slots > 0 and machine._sessions.can_be_given_work(session)
