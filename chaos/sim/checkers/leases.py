"""The checker for sessions, leases and records. It compares the applied log with what agents receive and believe.

Every node reports the entries that it applies. The first node to apply an entry defines the expected results, and the
other nodes are compared with it.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import msgspec

from chaos.sim.checkers.election_checkpoints import CheckpointChecker
from chaos.sim.checkers.jobs import JobChecker
from chaos.sim.checkers.linearizability import LinearizabilityChecker
from chaos.sim.checkers.restarts import RestartChecker
from chaos.sim.world.database_files import DatabaseFile
from chaos.sim.world.invariants import Checkers
from chaos.sim.world.world import World
from sidecar.core.commands import (
    AcquireLease,
    AnyCommand,
    ApplyJobs,
    BeginRecord,
    CancelWait,
    CancelWaits,
    Command,
    CompleteRecord,
    CompleteRun,
    FailRun,
    OpenSession,
    Request,
    RequestKey,
    RollbackJob,
    SetSwitch,
    Stamp,
    SwitchMode,
    TriggerJob,
)
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.field_bounds import RETENTION_MAX_MS
from sidecar.core.kernel.results import LeaseQueued, Reason, Rejected, Result
from sidecar.core.machine import Machine

_EVENT_FIELDS = ("session", "waiter", "token", "attempt", "due_ms", "sequence", "run", "cause", "reason")
_REPEATS_TOLERATED = 500  # up to this many repeated proposals are never reported as a "storm" violation

Applied = tuple[Stamp, Request[AnyCommand], Result, Sequence[Event]]
# Another checker, which gets each entry once: with the host, the log index, the requests and the resulting state.
Observer = Callable[[str, int, list[Applied], Machine], None]


class Belief(NamedTuple):
    agent: str
    token: int
    until_us: int  # virtual time at which the holder's own clock reaches the lease's safe-until time


class BeliefLike(Protocol):
    """The interface of ``Belief``: a period in which an agent relies on a lease. ``until_us`` may change over time."""

    @property
    def agent(self) -> str: ...
    @property
    def token(self) -> int: ...
    @property
    def until_us(self) -> int: ...


class HistoryChecker:
    """Checks three sources against each other: the applied log, the responses, and the leases that agents rely on."""

    def __init__(self, world: World, observer: Observer | None = None) -> None:
        self._world = world
        self._observer = observer
        self.checkers = world.checkers
        self._entries: dict[int, int] = {}  # index -> checksum of results and events
        self._applied_items = 0
        self._repeated_items = 0
        self._revision = 0
        self._old_revision: int | None = None  # the old cluster's last revision, until a restored one has an event
        self._start_ms = 0  # an upper bound on the cluster time at the start
        self._executed: dict[str, int] = {}  # request name -> how often it had an effect
        self._never: dict[str, str] = {}  # request name -> the agent that received a definite failure for it
        self._results: dict[str, list[Result]] = {}  # request name -> the results that applying it produced
        self._received: set[int] = set()  # the fencing tokens that agents have received and wanted
        self._undone: set[int] = set()  # the fencing tokens that were taken back as undelivered
        self._leases = LeaseHistory(world.checkers)
        self._records = RecordHistory(world.checkers, self._leases)
        self.checkpoints = CheckpointChecker(world, self._leases.is_current)
        self.beliefs: dict[str, list[BeliefLike]] = {}
        self.completed_results: dict[str, bytes] = {}
        self.session_safe: dict[str, Callable[[], int]] = {}  # session -> virtual time until which it is relied on
        self.jobs: JobChecker | None = None
        self.restarts: RestartChecker | None = None
        self.linearizability = LinearizabilityChecker(world) if world.shape.application == "core" else None

    def continue_after(self, old: HistoryChecker) -> None:
        """Expect a cluster that was restored from a backup of ``old``. Its revisions and tokens must be higher."""
        self._old_revision = old._revision
        self._start_ms = old._world.now_us // 1_000
        self._leases.last_tokens = dict(old._leases.last_tokens)

    def follow_from(self, start: Machine, file: DatabaseFile | None = None) -> None:
        """Take the state that the cluster has before its first request. A restored one has rows in ``file``."""
        self.restarts = RestartChecker(self._world, start, file)
        if self.jobs is not None:
            self.jobs.tables = self.restarts.machine

    # ---- applied entries

    def on_apply(self, host: str, index: int, items: int, batch: list[Applied], machine: Machine | None = None) -> None:
        """Check an entry that a node has applied.

        ``items`` is the number of requests in the entry. ``batch`` holds those that were not duplicates of earlier
        proposals. ``machine`` is the state after the entry.
        """
        encoded = zlib.crc32(msgspec.msgpack.encode([(result, list(events)) for _, _, result, events in batch]))
        known = self._entries.get(index)
        if known is not None:
            if known != encoded:
                self.checkers.violation("digest", host, f"entry {index} had other results or events elsewhere")
            return
        self._entries[index] = encoded
        self._leases.index = index
        self._applied_items += len(batch)
        self._repeated_items += items - len(batch)
        if self._repeated_items > max(_REPEATS_TOLERATED, self._applied_items):
            text = f"{self._repeated_items} items were proposed again in vain, {self._applied_items} were applied"
            self.checkers.violation("storm", host, text)
        for stamp, request, result, events in batch:
            self._check_cluster_time(host, stamp)
            if self.restarts is not None:
                if self.jobs is not None:
                    self.jobs.budgets.before_apply(request.command, self.restarts.machine)
                self.restarts.on_apply(host, stamp, request, result, events)
            if not isinstance(result, Rejected):
                self._world.reach(f"accepted {type(request.command).__name__}")
            for event in events:
                self._event(host, event)
            self._leases.check_grants(host, events)
            if machine is not None:
                self._leases.track_lease_kill(request.command, events, machine)
            self._request(host, stamp, request, result, events)
            self.checkpoints.on_request(host, request.command, result, events)
            if self.jobs is not None:
                self.jobs.on_apply(host, stamp, request, result, events)
        if machine is not None:
            self.checkpoints.compare(host, machine)
        if machine is not None and self.restarts is not None:
            self.restarts.compare(host, index, machine)
        if self._observer is not None and machine is not None:
            self._observer(host, index, batch, machine)
        if self.jobs is not None and machine is not None:
            self.jobs.budgets.compare(host, machine)
            self.jobs.progress.compare(host, machine)
            self.jobs.accepted.compare(host, machine)
            self.jobs.groups.compare(host, machine)

    def _check_cluster_time(self, host: str, stamp: Stamp) -> None:
        """Check that cluster time never runs ahead of virtual time. Cluster time starts at 0 and may fall behind."""
        drift_us = self._world.now_us * self._world.shape.drift_ppm // 1_000_000
        ahead_us = (stamp.cluster_ms - self._start_ms) * 1_000 - (self._world.now_us + drift_us)
        if ahead_us > 0:
            self.checkers.violation("cluster-time", host, f"cluster time is {ahead_us} us ahead of real time")

    def _event(self, host: str, event: Event) -> None:
        if self._old_revision is not None:
            self._revision = max(self._old_revision, event.revision - 1)
            self._old_revision = None
        if event.revision != self._revision + 1:
            self.checkers.violation("revision", host, f"{event.revision} after {self._revision}")
        self._revision = event.revision
        self._world.detail(host, describe(event))
        self._leases.event(host, event)
        self._records.event(host, event)
        if event.kind is Kind.SESSION_EXPIRED:
            self._check_expiry(host, event)
        elif event.kind is Kind.LEASE_RELEASED and event.cause == "cancelled":
            self._undone.add(event.token)
            self._check_undo(host, event.token)

    def _check_undo(self, who: str, token: int) -> None:
        if token in self._received and token in self._undone:
            self.checkers.violation("grant-undone", who, f"token {token} was both acknowledged and undone")

    def _check_expiry(self, host: str, event: Event) -> None:
        safe_us = self.session_safe.get(event.session)
        if safe_us is not None and safe_us() > self._world.now_us:
            left_ms = (safe_us() - self._world.now_us) // 1000
            text = f"{event.session} expires, its agent relies on it for {left_ms} ms more"
            self.checkers.violation("expired-early", host, text)

    def _request(
        self, host: str, stamp: Stamp, request: Request[Command], result: Result, events: Sequence[Event]
    ) -> None:
        command = request.command
        key = request.key
        self._results.setdefault(name_of(command, key), []).append(result)
        forgotten = self._leases.request(host, command, key, result, events)
        # If this request cancelled an earlier acquire, forget that the acquire took effect. Otherwise a resend of that
        # acquire would be reported as applied twice.
        self._executed.pop(forgotten, None)
        self._records.request(host, command, events)
        if key is None or not _took_effect(command, result, events):
            return
        name = identity(key)
        if request.not_after_ms and stamp.cluster_ms > request.not_after_ms:
            late_ms = stamp.cluster_ms - request.not_after_ms
            self.checkers.violation("applied-late", host, f"request {name}, {late_ms} ms after its deadline")
        self._world.detail(host, f"request {name} takes effect: {type(command).__name__}")
        count = self._executed[name] = self._executed.get(name, 0) + 1
        if count > 1:
            self.checkers.violation("applied-twice", host, f"request {name}: {type(command).__name__}")
        if name in self._never:
            text = f"request {name} took effect after {self._never[name]} was told that it never would"
            self.checkers.violation("definite-but-happened", host, text)

    # ---- responses to agents

    def on_definite_failure(self, agent: str, key: RequestKey) -> None:
        name = identity(key)
        self._never[name] = agent
        if name in self._executed:
            text = f"{agent} is told that request {name} never happened, but it did"
            self.checkers.violation("definite-but-happened", agent, text)

    def on_response(self, agent: str, command: Command, key: RequestKey | None, result: Result) -> None:
        """Check that a caller's response is a result that the log produced for that same request."""
        if result not in self._results.get(name_of(command, key), ()):
            self.checkers.violation("wrong-answer", agent, f"{command} is answered {result}")

    def on_lease_confirmed(self, host: str, lease: str, token: int, applied_index: int) -> None:
        """Check that a sidecar does not confirm a lease that had already ended at its ``applied_index``."""
        ended = self._leases.ended.get(token, applied_index + 1)
        if ended <= applied_index:
            text = f"{lease} with token {token}, which entry {ended} has ended, after entry {applied_index}"
            self.checkers.violation("told-what-is-lost", host, text)

    def on_grant_received(self, agent: str, token: int) -> None:
        self._received.add(token)
        self._check_undo(agent, token)

    def on_record_completed(self, agent: str, key: str, result: bytes) -> None:
        known = self.completed_results.setdefault(key, result)
        if known != result:
            self.checkers.violation("completed-twice", agent, f"{key} completed with {known!r} and with {result!r}")

    # ---- agent beliefs

    def believe(self, lease: str, belief: BeliefLike) -> None:
        """Record that an agent now acts as the holder of the lease, and check that no other agent does."""
        self._world.detail(belief.agent, f"holds {lease} (token {belief.token}) until {belief.until_us / 1e6:.6f}")
        now_us = self._world.now_us
        others = [each for each in self.beliefs.get(lease, []) if each.until_us > now_us and each.agent != belief.agent]
        for other in others:
            text = (
                f"{lease}: {belief.agent} (token {belief.token}) and {other.agent} (token {other.token}) both hold it"
            )
            self.checkers.violation("two-holders", belief.agent, text)
        self.beliefs[lease] = [*others, belief]
        if self.linearizability is not None:
            self.linearizability.believe(belief.agent, lease, belief.token, belief.until_us)

    def disbelieve(self, lease: str, agent: str) -> None:
        self._world.detail(agent, f"no longer holds {lease}")
        self.beliefs[lease] = [each for each in self.beliefs.get(lease, []) if each.agent != agent]
        if self.linearizability is not None:
            self.linearizability.disbelieve(agent, lease)


class LeaseHistory:
    """Tracks and checks lease holders and their fencing tokens, using the applied log."""

    def __init__(self, checkers: Checkers) -> None:
        self._checkers = checkers
        self.last_tokens: dict[str, int] = {}  # lease -> latest token
        self._current: dict[str, dict[int, str]] = {}  # lease -> valid token -> session
        self._tenant_of: dict[str, str] = {}
        self._ended_sessions: dict[str, None] = {}
        self._cancelled: dict[tuple[str, str], None] = {}  # keyed by (session, waiter)
        self._waits_until_ms: dict[tuple[str, str], int] = {}
        self._request_of: dict[tuple[str, str], RequestKey] = {}  # keyed by (session, waiter)
        self._grants: dict[str, int] = {}  # name of a request sent on a stream -> number of grants
        self.index = 0  # the index of the entry being applied
        self.ended: dict[int, int] = {}  # token -> index of the entry in which its holder lost the lease

    def event(self, host: str, event: Event) -> None:
        if event.kind is Kind.LEASE_GRANTED:
            self._on_grant(host, event)
        elif event.kind in (Kind.LEASE_RELEASED, Kind.LEASE_EXPIRED, Kind.LEASE_TRANSFERRED):
            self._current.get(event.subject, {}).pop(event.token, None)
            self.ended[event.token] = self.index
        elif event.kind in (Kind.SESSION_EXPIRED, Kind.SESSION_CLOSED):
            self._ended_sessions[event.session] = None

    def _on_grant(self, host: str, event: Event) -> None:
        last = self.last_tokens.get(event.subject, 0)
        if event.token <= last:
            self._checkers.violation("token", host, f"{event.subject}: token {event.token} after {last}")
        self.last_tokens[event.subject] = event.token
        self._current.setdefault(event.subject, {})[event.token] = event.session
        self._tenant_of[event.subject] = event.tenant
        wait = (event.session, event.waiter)
        why = ""
        if event.session in self._ended_sessions:
            why = "its session has ended"
        elif event.waiter and wait in self._cancelled:
            why = "which had given up"
        elif event.cluster_ms >= self._waits_until_ms.get(wait, event.cluster_ms + 1):
            why = "whose wait is over"
        if why:
            text = f"{event.subject} to {event.waiter or 'nobody in line'} of {event.session}, {why}"
            self._checkers.violation("granted-to-dead", host, text)

    def check_grants(self, host: str, events: Sequence[Event]) -> None:
        """Check that a single request does not both grant a lease to a session and expire that session."""
        granted: dict[str, str] = {}
        for event in events:
            if event.kind is Kind.LEASE_GRANTED:
                granted[event.session] = event.subject
            elif event.kind is Kind.SESSION_EXPIRED and event.session in granted:
                text = f"{granted[event.session]} to {event.session}, which expires in the same moment"
                self._checkers.violation("granted-to-dead", host, text)

    def request(
        self, host: str, command: Command, key: RequestKey | None, result: Result, events: Sequence[Event]
    ) -> str:
        """Track an applied request. If it cancels an earlier acquire, return that request's name, or else ""."""
        forgotten = ""
        if isinstance(command, AcquireLease):
            if key is not None:
                self._request_of[command.session, command.waiter] = key
            if isinstance(result, LeaseQueued):
                self._waits_until_ms[command.session, result.waiter] = result.deadline_ms
        elif isinstance(command, CancelWait):
            if not isinstance(result, Rejected) or result.reason is Reason.WAIT_NOT_FOUND:
                self._cancelled[command.session, command.waiter] = None
            if not isinstance(result, Rejected) and (command.session, command.waiter) in self._request_of:
                forgotten = identity(self._request_of[command.session, command.waiter])
        elif isinstance(command, CancelWaits) and not isinstance(result, Rejected):
            self._cancelled |= {(command.session, waiter): None for _, waiter in command.waits}
        elif isinstance(command, SetSwitch) and command.mode is SwitchMode.KILL and not isinstance(result, Rejected):
            for lease, tokens in self._current.items():
                if not command.job and command.tenant in ("", self._tenant_of[lease]):
                    tokens.clear()
        self._count_grants(host, events)
        return forgotten

    def track_lease_kill(self, command: Command, events: Sequence[Event], machine: Machine) -> None:
        """Forget the tokens of a killed lease. Only the switch's row tells it from a job with the same name."""
        if not isinstance(command, SetSwitch) or self._tenant_of.get(command.job) != command.tenant:
            return
        for event in events:
            if event.kind is Kind.SWITCH_SET and event.cause == "kill":
                row = machine.switch(event.tenant, event.subject)
                if row is not None and row.of_lease:
                    self._current[command.job].clear()

    def _count_grants(self, host: str, events: Sequence[Event]) -> None:
        """Check that no request is granted twice. Agents never resend a request that they have cancelled."""
        for event in events:
            key = self._request_of.get((event.session, event.waiter)) if event.kind is Kind.LEASE_GRANTED else None
            if key is not None and key.origin:
                count = self._grants[identity(key)] = self._grants.get(identity(key), 0) + 1
                if count > 1:
                    text = f"{event.subject} (token {event.token}) for operation {identity(key)}, time {count}"
                    self._checkers.violation("granted-twice", host, text)

    def is_current(self, lease: str, token: int) -> bool:
        """Return whether the token is still held and was issued after the latest kill switch."""
        return token in self._current.get(lease, {})


class RecordHistory:
    """Tracks and checks the active attempt for each idempotency key, using the applied log."""

    def __init__(self, checkers: Checkers, leases: LeaseHistory) -> None:
        self._checkers = checkers
        self._leases = leases
        self._running: dict[str, Event] = {}  # key -> the event that started the current attempt
        self._completed: dict[str, int] = {}  # key -> the cluster time of its completion
        self._retention_ms: dict[str, int] = {}
        self._unreported: dict[str, None] = {}  # keys whose latest attempt has neither a report nor a resolution
        self._fences: dict[str, tuple[str, int]] = {}  # key -> (lease, fencing token) of the current attempt

    def event(self, host: str, event: Event) -> None:
        self._check_late_outcome(host, event)
        if event.kind is Kind.RECORD_BEGUN:
            other = self._running.get(event.subject)
            if other is not None:
                text = f"attempt {event.attempt} of {event.session} begins, that of {other.session} is at work"
                self._checkers.violation("begun-twice", host, f"{event.subject}: {text}")
            self._running[event.subject] = event
        elif event.kind is Kind.RECORD_COMPLETED:
            if event.subject in self._completed:
                self._checkers.violation("completed-twice", host, f"{event.subject} in attempt {event.attempt}")
            self._completed[event.subject] = event.cluster_ms
            self._running.pop(event.subject, None)
        elif event.kind is Kind.RECORD_FORGOTTEN:
            self._completed.pop(event.subject, None)
            if event.cause == "operator":
                self._running.pop(event.subject, None)
        elif event.kind in (Kind.RECORD_FAILED, Kind.RECORD_OWNER_LOST, Kind.RECORD_RESOLVED):
            self._running.pop(event.subject, None)

    def _check_late_outcome(self, host: str, event: Event) -> None:
        is_report = event.kind in (Kind.RECORD_COMPLETED, Kind.RECORD_FAILED)
        if is_report and event.reason == "late":
            self._checkers.world.reach(f"late outcome: {event.cause or 'completed'}")
            if event.subject not in self._unreported:
                self._checkers.violation("late-outcome", host, f"{event.subject} was already reported or resolved")
        if event.kind is Kind.RECORD_BEGUN:
            self._unreported[event.subject] = None
        elif is_report or event.kind in (Kind.RECORD_RESOLVED, Kind.RECORD_FORGOTTEN):
            self._unreported.pop(event.subject, None)

    def request(self, host: str, command: Command, events: Sequence[Event]) -> None:
        if isinstance(command, BeginRecord):
            if any(event.kind is Kind.RECORD_BEGUN and event.subject == command.key for event in events):
                self._note_expiry(command, events[-1].cluster_ms)
                self._fences[command.key] = (command.fence_lease, command.fence_token)
                self._check_fence(host, command.key, "begun")
        elif isinstance(command, CompleteRecord):
            for event in events:
                if event.kind is Kind.RECORD_COMPLETED and event.subject == command.key:
                    self._check_completion(host, command, event)

    def _note_expiry(self, command: BeginRecord, now_ms: int) -> None:
        """Let a key be completed again if its retention is over. A sealed key expires without an event."""
        key = command.key
        if key in self._completed and now_ms >= self._completed[key] + self._retention_ms.get(key, RETENTION_MAX_MS):
            del self._completed[key]
        self._retention_ms[key] = command.retention_ms

    def _check_completion(self, host: str, command: CompleteRecord, event: Event) -> None:
        self._check_fence(host, command.key, "completed")
        if (command.lost_session or command.session, command.attempt) != (event.session, event.attempt):
            at_work = f"attempt {event.attempt} of {event.session} is at work"
            text = f"{command.key} is completed by attempt {command.attempt} of {command.session}, {at_work}"
            self._checkers.violation("late-completion", host, text)

    def _check_fence(self, host: str, key: str, what: str) -> None:
        lease, token = self._fences.get(key, ("", 0))
        if lease and not self._leases.is_current(lease, token):
            self._checkers.violation("stale-fence", host, f"{key} is {what} under token {token} of {lease}")


def describe(event: Event) -> str:
    """Format an event for the trace, omitting empty fields."""
    facts = ((name, getattr(event, name)) for name in _EVENT_FIELDS)
    fields = [f"{name} {value}" for name, value in facts if value and value != event.subject]
    return f"{event.kind.name.lower().replace('_', ' ')} {event.subject}" + (
        f" ({', '.join(fields)})" if fields else ""
    )


def identity(key: RequestKey) -> str:
    return f"{key.origin}/{key.sequence}" if key.origin else key.name


def name_of(command: Command, key: RequestKey | None) -> str:
    """Return a name by which to match a request with its results.

    If the request has no request key, the name is derived from its command.
    """
    return identity(key) if key is not None else f"{command}"


def _took_effect(command: Command, result: Result, events: Sequence[Event]) -> bool:
    """Return whether applying the request changed anything. A repeat gets the cached result and changes nothing."""
    if isinstance(result, Rejected):
        return False
    if isinstance(command, OpenSession):
        return any(event.kind is Kind.SESSION_OPENED for event in events)
    if isinstance(command, AcquireLease):
        kind = Kind.LEASE_WAITING if isinstance(result, LeaseQueued) else Kind.LEASE_GRANTED
        return any(
            event.kind is kind and event.subject == command.name and event.waiter == command.waiter for event in events
        )
    if isinstance(command, BeginRecord):
        return any(event.kind is Kind.RECORD_BEGUN and event.subject == command.key for event in events)
    if isinstance(command, CompleteRecord):
        return any(event.kind is Kind.RECORD_COMPLETED and event.subject == command.key for event in events)
    if isinstance(command, TriggerJob):
        return any(event.kind is Kind.OCCURRENCE_CREATED and event.cause == "trigger" for event in events)
    if isinstance(command, ApplyJobs | RollbackJob):
        return any(event.kind is Kind.JOB_APPLIED for event in events)
    if isinstance(command, CompleteRun | FailRun):
        return any(event.kind is Kind.RUN_ENDED and event.run == command.run for event in events)
    if isinstance(command, SetSwitch):
        return any(event.kind is Kind.SWITCH_SET for event in events)
    return False
