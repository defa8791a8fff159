"""Describes the replicas that keep failing, keep dying or are stuck, for the overview and for explanations."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator

from tenure.v1 import election_pb2

from sidecar.core.commands import StallCause, TermEnd
from sidecar.core.coordination.election_causes import blamed_term
from sidecar.core.coordination.sessions import Session
from sidecar.core.coordination.stalls import Stall
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import WAITING, Occurrence, OccurrenceState
from sidecar.core.jobs.occurrence_table import LOSSES_SHOWN
from sidecar.core.jobs.runs.crashes import SPARING
from sidecar.core.jobs.runs.deaths import DeathSeries
from sidecar.core.jobs.runs.ends import DISTURBED_MAX
from sidecar.core.jobs.runs.replica_health import HandlerHealth
from sidecar.core.machine import Machine
from sidecar.services.calls.access.secret_text import secret
from sidecar.services.translate.election_views import parse_pid
from sidecar.text.clauses import Wording
from sidecar.text.display import pluralize
from sidecar.text.replicas import name_replica

NAMED_MAX = 3
ENDED_STALL_SHOWN_MS = 120_000
# Of a session's stalls for one lease, only the first in this order is shown. Each can cause those after it.
_CAUSES = (StallCause.BLOCKED_LOOP, StallCause.MISSED_HEARTBEAT, StallCause.IGNORED_STOP)


class _EndedStall(Stall, frozen=True):
    """A missed heartbeat that ended a term at ``since_ms``. The function has stopped, so no client reports it."""


def list_sick(
    machine: Machine, tenants: Container[str], now_ms: int, wall_ms_of: Callable[[int], int]
) -> list[election_pb2.SickReplica]:
    """Return an entry for each dying agent, failing replica and stall. ``now_ms`` is the cluster time."""
    found = [_describe_deaths(row, wall_ms_of) for row in machine.dying_agents(tenants, now_ms)]
    groups: dict[tuple[object, ...], list[tuple[Session, HandlerHealth | Stall]]] = {}
    for session, sign in _list_signs(machine, tenants, _list_ended_stalls(machine, now_ms)):
        # A replica's failing handlers are one entry, and so are its stalls in one family.
        subject = isinstance(sign, Stall) and (machine.election_index.label((session.tenant, sign.lease)) or sign)
        groups.setdefault((session.session, subject), []).append((session, sign))
    for (session, sign), *others in groups.values():
        explanation = _describe(machine, session, sign, len(others))
        message = election_pb2.SickReplica(
            tenant=session.tenant,
            replica=_replica(session),
            explanation=explanation.full,
            brief_explanation=explanation.brief,
            since_wall_ms=wall_ms_of(sign.since_ms),
            job=sign.job,
        )
        if isinstance(sign, Stall):
            message.stall.CopyFrom(_stall(sign, now_ms))
        else:
            message.handler = sign.handler
            message.error = sign.error
            message.backing_off = machine.is_backing_off(sign)
        found.append(message)
    return found


def _describe_deaths(row: DeathSeries, wall_ms_of: Callable[[int], int]) -> election_pb2.SickReplica:
    what = f"was lost while running {row.job}; that agent keeps losing replicas in their runs"
    return election_pb2.SickReplica(
        tenant=row.tenant,
        replica=election_pb2.Replica(session_id=row.session, agent=row.agent, host=row.host, pid=parse_pid(row.pid)),
        explanation=f"{name_replica(row.agent, row.host, row.pid, row.session)} {what}",
        brief_explanation=f"{name_replica(row.agent, row.host, row.pid)} {what}",
        since_wall_ms=wall_ms_of(row.since_ms),
        job=row.job,
        died=True,
    )


def explain_losses(machine: Machine, row: Occurrence) -> list[str]:
    if row.ended_ms:
        return []
    lost = f"it has lost {row.lost_in_a_row} replicas in a row"
    if machine.count_crashes(row) >= SPARING:
        return [f"{lost}, and is held for review if it proves to crash them"]
    return [f"{lost}, and gives up at {DISTURBED_MAX}"] if row.lost_in_a_row >= LOSSES_SHOWN else []


def describe_backoff(machine: Machine, job: Job) -> str:
    """Return the cause and its remedies if ready work of the job waits beside free slots for a backoff, or else ""."""
    has_canary = job.spec.canary is not None  # A canary leaves slots unused too.
    if has_canary or not job.spec.replica_backoff or not machine.has_failing_worker(job):
        return ""
    *_, free_slots = machine.job_counts(job.tenant, job.name)
    remedies = "fix their errors, raise Permanent for bad input, add a spare slot, or set replica_backoff to false"
    return f"the free replicas keep failing, and are backing off. To avoid that, {remedies}" if free_slots else ""


def explain_sick(machine: Machine, job: Job | None, row: Occurrence) -> list[str]:
    """Describe the sick replicas that have run an occurrence without success, or that it is waiting for."""
    if row.state is OccurrenceState.SUCCEEDED:
        return []
    signs = [(session, sign) for session, sign in _list_signs(machine, (row.tenant,)) if _concerns(sign, row.job)]
    if not signs:
        return []
    involved = {entry.session for entry in row.steps}
    if job is not None and (row.state in WAITING or row.state is OccurrenceState.MISSED):
        involved.update(worker.session for worker in machine.workers_serving(job))
        involved.update(sign.session for _, sign in signs if isinstance(sign, HandlerHealth))  # It may poll.
    texts = (_describe(machine, session, sign).full for session, sign in signs if session.session in involved)
    return list(dict.fromkeys(texts))[:NAMED_MAX]


def explain_other_sick(machine: Machine, job: Job, explanation: str) -> list[str]:
    """Describe a job's sick replicas with their errors, except those that ``explanation`` already describes."""
    serving = {worker.session for worker in machine.workers_serving(job)}
    texts = []
    for session, sign in _list_signs(machine, (job.tenant,)):
        is_involved = isinstance(sign, HandlerHealth) or sign.job == job.name or session.session in serving
        if not is_involved or not _concerns(sign, job.name):
            continue
        if (text := _describe(machine, session, sign).full) not in explanation:
            error = sign.error if isinstance(sign, HandlerHealth) else ""
            texts.append(f"{text} (latest error: {secret(error)})" if error else text)
    if len(texts) > NAMED_MAX:
        texts[NAMED_MAX:] = [f"and {len(texts) - NAMED_MAX} more"]
    return texts


def _concerns(sign: HandlerHealth | Stall, job: str) -> bool:
    if isinstance(sign, Stall):
        return not sign.lease
    return job.startswith(sign.handler[:-1]) if sign.handler.endswith("*") else job == sign.handler


def _list_ended_stalls(machine: Machine, now_ms: int) -> Iterator[tuple[str, Stall]]:
    """Yield each session's latest term that has recently ended as stalled, unless something else shows it."""
    for election in machine.election_index.stalled_since(now_ms - ENDED_STALL_SHOWN_MS):
        shown = set()
        if election.problem and election.stall is None and election.last_failure is not None:
            session = election.last_failure.session
            if (blamed := blamed_term(election)) and blamed.session == session:
                shown.add(session)
        for term in election.terms:
            ended_ms = term.started_ms + term.duration_ms
            if term.end is not TermEnd.STALLED or now_ms - ended_ms >= ENDED_STALL_SHOWN_MS or term.session in shown:
                continue
            shown.add(term.session)
            if all(each.lease != election.name for each in machine.stalls.get(term.session, ())):
                yield term.session, _EndedStall(StallCause.MISSED_HEARTBEAT, election.name, "", term.error, ended_ms)


def _one_per_lease(stalls: Iterable[Stall]) -> Iterator[Stall]:
    leases = set()
    for stall in sorted(stalls, key=lambda each: _CAUSES.index(each.cause)):
        if not stall.lease or stall.lease not in leases:
            leases.add(stall.lease)
            yield stall


def _list_signs(
    machine: Machine, tenants: Container[str], ended: Iterable[tuple[str, Stall]] = ()
) -> Iterator[tuple[Session, HandlerHealth | Stall]]:
    signs: list[tuple[str, HandlerHealth | Stall]] = [(row.session, row) for row in machine.failing_replicas(tenants)]
    signs += ((name, stall) for name, stalls in machine.stalls.items() for stall in _one_per_lease(stalls))
    signs += ended
    for name, sign in sorted(signs, key=lambda each: (each[1].since_ms, each[0], each[1].job)):
        session = machine.session(name)
        if session is not None and session.tenant in tenants and not _is_shown_by_election(machine, session, sign):
            yield session, sign


def _is_shown_by_election(machine: Machine, session: Session, sign: HandlerHealth | Stall) -> bool:
    election = machine.election(session.tenant, sign.lease) if isinstance(sign, Stall) else None
    return election is not None and election.stall is not None and election.terms[0].session == session.session


def _describe(machine: Machine, session: Session, sign: HandlerHealth | Stall, others: int = 0) -> Wording:
    by_session = name_replica(session.agent, session.host, session=session.session)
    by_pid = name_replica(session.agent, session.host, _replica(session).pid)
    return Wording(*(_describe_as(who, machine, session, sign, others) for who in (by_session, by_pid)))


def _describe_as(who: str, machine: Machine, session: Session, sign: HandlerHealth | Stall, others: int) -> str:
    if isinstance(sign, HandlerHealth):
        effect = ", so it gets less of that work" if machine.is_backing_off(sign) else ""
        more = f" and {pluralize(others, 'other handler')}" if others else ""
        return f"{who} keeps failing at {sign.handler}{more} while another replica does not{effect}"
    # A client reports only its first stalls.
    more = f"; it has also stalled in at least {pluralize(others, 'other election')} of that family" if others else ""
    return _describe_stall(who, sign) + _describe_takeover(machine, session, sign.lease) + more


def _describe_takeover(machine: Machine, session: Session, lease: str) -> str:
    election = machine.election(session.tenant, lease)
    if election is None or election.current_term is None or election.current_term.session == session.session:
        return ""
    has_led = any(term.session == session.session and term.end is not TermEnd.NOT_STARTED for term in election.terms)
    return "; a standby has taken over" if has_led else ""


def _describe_stall(who: str, sign: Stall) -> str:
    code = f"its handler of {sign.job}" if sign.job else "one of its handlers"
    if sign.lease:
        code = f"its leader function of {sign.lease}"
    if isinstance(sign, _EndedStall):
        return f"{who} was stuck: {code} missed its heartbeat, and was stopped"
    if sign.cause is StallCause.MISSED_HEARTBEAT:
        return f"{who} is stuck: {code} missed its heartbeat, and is still running"
    if sign.cause is StallCause.IGNORED_STOP:
        return f"{who} is stuck: {code} was asked to stop, and is still running"
    if sign.lease:
        return f"{who} is stuck: its event loop is blocked, so it cannot lead {sign.lease}"
    return f"{who} is stuck: its event loop is blocked{f' in {code}' if sign.job else ', which stops its jobs'}"


def _replica(session: Session) -> election_pb2.Replica:
    pid = parse_pid(dict(session.labels).get("pid", ""))
    return election_pb2.Replica(session_id=session.session, agent=session.agent, host=session.host, pid=pid)


def _stall(row: Stall, now_ms: int) -> election_pb2.Stall:
    cause = election_pb2.StallCause.ValueType(row.cause)
    return election_pb2.Stall(
        cause=cause, lease=row.lease, job=row.job, detail=row.detail, duration_ms=max(0, now_ms - row.since_ms)
    )
