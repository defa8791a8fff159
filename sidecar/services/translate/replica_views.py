"""Describes the replicas that keep failing or are stuck, for the overview and for explanations."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator

from tenure.v1 import election_pb2

from sidecar.core.commands import StallCause
from sidecar.core.coordination.sessions import Session
from sidecar.core.coordination.stalls import Stall
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import WAITING, Occurrence, OccurrenceState
from sidecar.core.jobs.runs.standings import Standing
from sidecar.core.machine import Machine
from sidecar.services.translate.election_views import parse_pid

NAMED_MAX = 3


def list_sick(
    machine: Machine, tenants: Container[str], now_ms: int, wall_ms_of: Callable[[int], int]
) -> list[election_pb2.SickReplica]:
    """Return an entry for each failing handler and each stall, oldest first. ``now_ms`` is the cluster time."""
    found = []
    for session, sign in _list_signs(machine, tenants):
        message = election_pb2.SickReplica(
            tenant=session.tenant,
            replica=_replica(session),
            explanation=_describe(machine, session, sign),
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
        involved.update(sign.session for _, sign in signs if isinstance(sign, Standing))  # It may poll.
    texts = (_describe(machine, session, sign) for session, sign in signs if session.session in involved)
    return list(dict.fromkeys(texts))[:NAMED_MAX]


def _concerns(sign: Standing | Stall, job: str) -> bool:
    if isinstance(sign, Stall):
        return not sign.lease
    return job.startswith(sign.handler[:-1]) if sign.handler.endswith("*") else job == sign.handler


def _list_signs(machine: Machine, tenants: Container[str]) -> Iterator[tuple[Session, Standing | Stall]]:
    signs: list[tuple[str, Standing | Stall]] = [(row.session, row) for row in machine.failing_replicas(tenants)]
    signs += ((name, stall) for name, stalls in machine.stalls.items() for stall in stalls)
    for name, sign in sorted(signs, key=lambda each: (each[1].since_ms, each[0], each[1].job)):
        session = machine.session(name)
        if session is not None and session.tenant in tenants and not _is_shown_by_election(machine, session, sign):
            yield session, sign


def _is_shown_by_election(machine: Machine, session: Session, sign: Standing | Stall) -> bool:
    election = machine.election(session.tenant, sign.lease) if isinstance(sign, Stall) else None
    return election is not None and election.stall is not None and election.terms[0].session == session.session


def _describe(machine: Machine, session: Session, sign: Standing | Stall) -> str:
    who = _name(session)
    if isinstance(sign, Standing):
        effect = ", so it gets less of that work" if machine.is_backing_off(sign) else ""
        return f"{who} keeps failing at {sign.handler} while another replica does not{effect}"
    code = f"its handler of {sign.job}" if sign.job else "one of its handlers"
    if sign.lease:
        code = f"its leader function of {sign.lease}"
    if sign.cause is StallCause.MISSED_HEARTBEAT:
        return f"{who} is stuck: {code} missed its heartbeat, and is still running"
    if sign.cause is StallCause.IGNORED_STOP:
        return f"{who} is stuck: {code} was asked to stop, and is still running"
    if sign.lease:
        return f"{who} is stuck: its event loop is blocked, so it cannot lead {sign.lease}"
    return f"{who} is stuck: its event loop is blocked{f' in {code}' if sign.job else ', which stops its jobs'}"


def _name(session: Session) -> str:
    place = f" on {session.host}" if session.host else ""
    return f"{session.agent or 'an agent'}{place} (session {session.session})"


def _replica(session: Session) -> election_pb2.Replica:
    pid = parse_pid(dict(session.labels).get("pid", ""))
    return election_pb2.Replica(session_id=session.session, agent=session.agent, host=session.host, pid=pid)


def _stall(row: Stall, now_ms: int) -> election_pb2.Stall:
    cause = election_pb2.StallCause.ValueType(row.cause)
    return election_pb2.Stall(
        cause=cause, lease=row.lease, job=row.job, detail=row.detail, duration_ms=max(0, now_ms - row.since_ms)
    )
