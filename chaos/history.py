"""The history of a run: client requests and their responses, injected faults, and samples of each node's status.

``chaos live`` records a history, ``chaos check`` checks it, and the report displays it. A history file has one JSON
object per line and starts with the header. These rules apply:

1. A line replaces any earlier line with the same ``identity``. A process writes each operation when it starts and again
   when it ends. So ``kill -9`` leaves the operation open, but loses nothing else.
2. Times are whole microseconds since ``Header.started_us``, on a monotonic clock that all writers share.
3. The outcome of an operation is ``done``, ``refused`` (it had no effect and never will) or ``unknown`` (it may have
   taken effect, or may do so later). An operation is open while ``end_us`` is None, and an open operation may take
   effect at any later time.
4. Different subjects are independent, so each subject is checked separately.

The table lists the fields that each action uses. All other fields are empty. Request fields, such as the token of a
release, are written when the operation starts. Response fields are added when it ends.

===========  =========  ==========================================================================================
action       subject    fields
===========  =========  ==========================================================================================
acquire      lease/N    If done, ``token`` was granted to ``session``. If refused, ``state`` is "held" and ``token``
                        is the holder's, or ``state`` is another reason and ``token`` is 0. The second case
                        includes rejections by the client library.
release      lease/N    If done, the cluster confirmed that ``session`` no longer holds the lease under ``token``.
                        If the client knows of the loss only from its own clock, the outcome is unknown.
look         lease/N    If done, ``token`` is the holder's, or 0 if the lease is free. The read is linearizable if
                        ``stale_ms`` is 0. Otherwise it is local, and ``stale_ms`` is its maximum staleness (at
                        least 1, or -1 if unknown).
check        lease/N    ``state`` is "current", "stale" or "unknown" for the given ``token``.
begin        record/K   If done, ``state`` is "new", "in_progress" or "unknown" (each with ``attempt``), or
                        "completed" or "failed" (each with ``value``).
complete     record/K   Completes ``attempt`` with the result ``value``.
fail         record/K   Fails ``attempt``. ``state`` is "retryable", or "final" with the error in ``value``.
read         record/K   Like begin, but read-only. ``state`` can also be "absent", or "retryable" with ``attempt``.
set          switch/J   If done, ``value`` is the id of the switch and ``state`` is its mode.
clear        switch/J   Clears the switch whose id is ``value``.
read         switch/J   ``value`` is the id of the active switch, or "" if there is none. ``state`` is its mode.
===========  =========  ==========================================================================================
"""

from __future__ import annotations

import gzip
import itertools
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any, Literal

import msgspec

from sidecar.dev import effects

VERSION = 1
GIVEN_UP = "given up"  # the error of an operation whose client stopped waiting for the response
# Kinds of faults that the suite observed but did not inject: a node was unreachable, or reachable without a majority.
DOWN, CUT_OFF = SEEN = ("down", "cut-off")
ELECTED = "leader"  # the lease for which the replicas of an election compete
FAMILY = "customer:"  # the prefix of the further elections that those replicas can share
POLLER = "poller"  # the lease of the guide's poller
PollerAction = Literal["arrived", "fetched", "triggered", "rejected", "stored", "ran"]
# A requirement for the duration of one fault. See checking/expectations.py.
Expectation = Literal["same-leader", "new-leader", "sessions-kept", "runs-finish", "rejoins"]


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="type", tag=str.lower):
    """Base class for the lines of a history file."""


class Header(Record, frozen=True, kw_only=True, omit_defaults=False):
    """The first line of a history. It describes the run and how to repeat it."""

    version: int = VERSION
    scenario: str
    about: str = ""  # a one-sentence description of the scenario
    command: str = ""
    seed: int = 0
    started_wall_ms: int
    started_us: int  # the start of the run on the monotonic clock; all other times in the file are relative to it
    nodes: tuple[str, ...]
    cluster: str = ""  # a description of the cluster, for the report
    versions: dict[str, str] = {}
    settings: dict[str, Any] = {}  # the scenario's settings, as they were run
    # The limits that the run must meet. A value of 0 disables a check, except that `elections_max = 0` allows no
    # elections after the first.
    recovery_ms_max: int = 0  # time from the end of the last fault until every node serves requests again
    elections_max: int | None = None  # number of elections after the first one; None disables the check
    leftover_ms_max: int = 0  # time from the last agent's exit until its sessions and their resources are gone
    standstill_ms_max: int = 0  # longest time for which the cluster may commit nothing
    answered_percent_min: float = 0  # percentage of the requests that must get a response
    failed_check: str = ""  # the output of the scenario's own check command, if it failed
    election_ttl_ms: int = 0
    unsettled_us: int = 0  # when the suite stopped waiting for one replica to lead and the others to queue, if it did
    family_size: int = 0
    family_judged_us: int = 0  # when the suite stopped waiting for the family's shares to become even
    cpus: int = 0
    cpu_load: float = 0  # the mean number of threads on this machine that used a CPU or waited for one


class Operation(Record, frozen=True, kw_only=True):
    """A client's request and its outcome. The module docstring lists the fields that each action uses."""

    client: str  # PROCESS.NUMBER; a client sends one request at a time
    number: int  # sequence number within the client
    action: str
    subject: str
    node: str  # the node whose sidecar received the request
    intended_us: int  # the scheduled start time, from which latency is measured
    start_us: int
    end_us: int | None = None
    outcome: Literal["done", "refused", "unknown"] = "unknown"
    session: str = ""
    token: int = 0
    attempt: int = 0
    state: str = ""
    value: str = ""
    stale_ms: int = 0
    wait_ms: int = 0  # how long an acquire was willing to wait in the queue; its latency may include that wait
    error: str = ""  # the reported reason, if the outcome is not "done"


class Belief(Record, frozen=True, kw_only=True):
    """A period in which a client acted as the holder of a lease.

    The period starts with the grant. It ends when the client releases or loses the lease, or when the lease's
    safe-until time passes.
    """

    client: str
    subject: str
    token: int
    from_us: int
    until_us: int


class Leadership(Record, frozen=True, kw_only=True):
    """One call of an ``@agent.leader`` function. ``until_us`` is None if the function never ended."""

    client: str
    is_sync: bool = False
    token: int
    from_us: int
    until_us: int | None = None


class MemberTerm(Record, frozen=True, kw_only=True):
    """One call of the function that leads a member of the family. ``until_us`` is None if it never ended."""

    client: str
    name: str
    token: int
    from_us: int
    until_us: int | None = None
    was_valid: bool = False  # ``lease.valid``, read after ``until_us``
    read: int = 0  # the checkpoint at its start
    stored: int = 0  # its last acknowledged checkpoint


class StoreWrite(Record, frozen=True, kw_only=True):
    """A leader's write to the fenced store. The store adds the last three fields."""

    client: str
    since_us: int  # ``Leadership.from_us``
    token: int
    sent_us: int
    valid: bool  # ``lease.valid``, read after ``sent_us``
    number: int = 0
    at_us: int = 0
    accepted: bool = False


class PollerStep(Record, frozen=True, kw_only=True):
    """One action of the guide's poller, its inbox or its handler. A call to Tenure is recorded after its response."""

    client: str
    at_us: int
    action: PollerAction
    message: int  # counted from 1. It is the newest for "arrived", and the offset for "fetched" and "stored"
    token: int = 0  # the fencing token, if a leader acted
    occurrence: int = 0  # the sequence of the occurrence, for "triggered" and "ran"


class SickWorker(Record, frozen=True, kw_only=True):
    """The outcome of the work that was triggered while the handler of one replica was sick."""

    client: str
    job: str
    at_us: int
    triggered: int
    succeeded: int
    explanation: str = ""  # the cluster's sentence about the replica, or "" if it never named it


class Try(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One call with a request's id. A response that reports no effect, such as "in progress", counts as refused."""

    node: str
    start_us: int
    end_us: int
    outcome: Literal["done", "refused", "unknown"]
    effect: int = 0  # the fencing token, attempt or other number that names the effect, if the outcome is "done"
    error: str = ""
    is_lost: bool = False  # True if the error has the fact lost_token or lost_attempt


class Look(msgspec.Struct, frozen=True, kw_only=True):
    """A linearizable read of a request's effects."""

    start_us: int
    end_us: int
    effects: tuple[int, ...]


class TriedRequest(Record, frozen=True, kw_only=True):
    """A unary request whose tries were delayed and reordered. No other request has an effect on its subject."""

    case: str  # the request and the cause for which the cluster rejects it; see tries/cases.py
    subject: str
    tries: tuple[Try, ...]  # at least one has a final answer
    looks: tuple[Look, ...]
    cause_ended_us: int
    effect_ended_us: int  # from this time on, the client itself may have ended the effect


class Effect(effects.Effect, frozen=True, kw_only=True, tag_field="type", tag="effect"):
    """One part of an occurrence's work, as its agent recorded it."""

    at_us: int  # unique within a history, so it defines the order of effects

    @property
    def client(self) -> str:
        return self.agent


class DueTime(Record, frozen=True, kw_only=True):
    """The final outcome that the cluster reports for a due time.

    The due time itself is computed from the schedule, and is not taken from the cluster.
    """

    job: str
    due_ms: int
    outcomes: tuple[str, ...]  # one per occurrence, such as "succeeded" or "missed: deadline"; includes missed ranges
    attempts: int = 0
    expected_us: int = 0  # the due time on the history's clock
    result: str = ""  # the result that the cluster stored
    complete: bool = False  # True if the job's policies never skip an occurrence
    # True if the job's agents record their effects. If False, missing effects do not prove that no work was done.
    noted: bool = False
    unread: bool = False  # True if the cluster had not answered, or not reached this due time, when the run ended


class Fault(Record, frozen=True, kw_only=True):
    """A fault in the cluster. ``until_us`` is None if the fault is permanent or outlasted the run."""

    number: int
    kind: str
    target: str  # comma-separated names of nodes or processes
    from_us: int
    until_us: int | None = None
    about: str  # a description for the report
    hit_leader: bool = False
    hit_holder: str = ""  # the lease or job (as "lease/N" or "job/J") whose holder the fault hit, if any
    expect: tuple[Expectation, ...] = ()


class Process(Record, frozen=True, kw_only=True):
    """The lifetime of an agent process or a node process. Each restart adds another line."""

    name: str  # the node name, or the PROCESS part of an agent's client names; a restarted agent gets a new name
    kind: Literal["agent", "node"]
    from_us: int
    until_us: int | None = None
    how: str = ""  # how the process ended: "killed", "stopped" or "status 1: ..."
    # Operations that an agent never sent. `dropped` counts those that found all clients busy and the queue full.
    # `missed` counts those that were due while the process was stalled.
    dropped: int = 0
    missed: int = 0


class Sample(Record, frozen=True, kw_only=True):
    """A node's status at one moment. ``up`` is False if the node did not respond."""

    at_us: int
    node: str
    up: bool
    role: str = ""  # leader, follower, candidate
    term: int = 0
    leader: str = ""  # the node that this node considers the leader
    ready: bool = False
    voter: bool = False
    applied: int = 0
    digest: str = ""  # the digest of the node's state, in samples that requested it
    sessions: int = -1
    leases: int = -1
    waiters: int = -1
    memory_bytes: int = 0
    open_files: int = 0
    cpu_ms: int = 0


class Event(Record, frozen=True, kw_only=True):
    """An event from the cluster's change stream. It records what the cluster decided, and why."""

    revision: int  # the event's position in the stream
    at_us: int
    kind: str  # "lease granted", "session expired", ...
    subject: str  # in the format of `Operation.subject`, or the session id for a session event
    session: str = ""
    token: int = 0
    attempt: int = 0
    due_ms: int = 0
    why: str = ""


class End(Record, frozen=True, kw_only=True, omit_defaults=False):
    """The last line of a saved history. It counts the preceding lines, so that a truncated file is detected."""

    lines: int


Line = (
    Header
    | Operation
    | Belief
    | Leadership
    | MemberTerm
    | StoreWrite
    | PollerStep
    | SickWorker
    | TriedRequest
    | Effect
    | DueTime
    | Fault
    | Process
    | Sample
    | Event
    | End
)
_decoder = msgspec.json.Decoder(Line)
_encoder = msgspec.json.Encoder()


def identity(line: Line) -> tuple[object, ...]:
    """Return a key for what the line describes. A later line replaces an earlier line with the same key."""
    match line:
        case Header():
            return ("header",)
        case Operation():
            return ("operation", line.client, line.number)
        case Belief():
            return ("belief", line.client, line.subject, line.token)
        case Leadership():
            return ("leadership", line.client, line.from_us)
        case MemberTerm():
            return ("member", line.client, line.name, line.from_us)
        case StoreWrite():
            return ("write", line.number)
        case PollerStep():
            return ("poller", line.client, line.at_us, line.action, line.message)
        case SickWorker():
            return ("sick worker", line.at_us)
        case TriedRequest():
            return ("tried", line.subject)
        case Effect():
            return ("effect", line.job, line.due_ms, line.attempt, line.part, line.at_us)
        case DueTime():
            return ("due", line.job, line.due_ms)
        case Fault():
            return ("fault", line.number)
        case Process():
            return ("process", line.name, line.from_us)
        case Sample():
            return ("sample", line.node, line.at_us)
        case Event():
            return ("event", line.revision)
        case End():
            return ("end",)


class HistoryError(Exception):
    """A file is not a history, or this version cannot read it. The message explains the problem."""


class History(msgspec.Struct, kw_only=True):
    """A complete history. Each list is in chronological order."""

    header: Header
    operations: list[Operation] = []
    beliefs: list[Belief] = []
    leaderships: list[Leadership] = []
    member_terms: list[MemberTerm] = []
    store_writes: list[StoreWrite] = []
    poller_steps: list[PollerStep] = []
    sick_workers: list[SickWorker] = []
    tried_requests: list[TriedRequest] = []
    effects: list[Effect] = []
    due_times: list[DueTime] = []
    faults: list[Fault] = []
    processes: list[Process] = []
    samples: list[Sample] = []
    events: list[Event] = []

    @property
    def end_us(self) -> int:
        """The time of the last operation, sample or fault."""
        times = [each.end_us or each.start_us for each in self.operations]
        times += [each.at_us for each in self.samples]
        times += [each.until_us or each.from_us for each in self.faults]
        return max(times, default=0)


class Writer:
    """Appends lines to a history file. Writes are unbuffered, so no line is lost if the process is killed."""

    def __init__(self, path: Path, started_us: int = 0) -> None:
        """Open the file for appending. ``started_us`` is the value of ``Header.started_us``."""
        self._file = path.open("ab", buffering=0)
        self._started_us = started_us

    def now_us(self) -> int:
        """Return the current time on the history's clock."""
        return time.monotonic_ns() // 1_000 - self._started_us

    def write(self, line: Line) -> None:
        self._file.write(_encoder.encode(line) + b"\n")

    def close(self) -> None:
        self._file.close()


def join(lines: Iterable[Line]) -> History:
    """Merge the lines of all writers into one history. Truncate each ``Belief`` at the time that its process ended."""
    latest: dict[tuple[object, ...], Line] = {}
    for line in lines:
        latest[identity(line)] = line
    by_kind: dict[type, list[Any]] = {}
    for line in latest.values():
        by_kind.setdefault(type(line), []).append(line)
    if Header not in by_kind:
        raise HistoryError("the history has no header; the run may have been stopped before it started")
    processes = sorted(by_kind.get(Process, []), key=lambda each: each.from_us)
    ended = {each.name: each.until_us for each in processes if each.kind == "agent" and each.until_us is not None}
    beliefs = [_truncate(belief, ended.get(belief.client.partition(".")[0])) for belief in by_kind.get(Belief, [])]
    return History(
        header=by_kind[Header][0],
        operations=sorted(by_kind.get(Operation, []), key=lambda each: (each.start_us, each.client)),
        beliefs=sorted(beliefs, key=lambda each: (each.from_us, each.token)),
        leaderships=sorted(by_kind.get(Leadership, []), key=lambda each: each.from_us),
        member_terms=sorted(by_kind.get(MemberTerm, []), key=lambda each: each.from_us),
        store_writes=sorted(by_kind.get(StoreWrite, []), key=lambda each: each.number),
        poller_steps=sorted(by_kind.get(PollerStep, []), key=lambda each: each.at_us),
        sick_workers=sorted(by_kind.get(SickWorker, []), key=lambda each: each.at_us),
        tried_requests=sorted(by_kind.get(TriedRequest, []), key=lambda each: each.cause_ended_us),
        effects=sorted(by_kind.get(Effect, []), key=lambda each: each.at_us),
        due_times=sorted(by_kind.get(DueTime, []), key=lambda each: (each.due_ms, each.job)),
        faults=sorted(by_kind.get(Fault, []), key=lambda each: each.from_us),
        processes=processes,
        samples=sorted(by_kind.get(Sample, []), key=lambda each: (each.at_us, each.node)),
        events=sorted(by_kind.get(Event, []), key=lambda each: each.revision),
    )


def _truncate(belief: Belief, end_us: int | None) -> Belief:
    """Shorten a period of holding a lease so that it ends by ``end_us``, when the holder's process ended."""
    if end_us is None or belief.until_us <= end_us:
        return belief
    return msgspec.structs.replace(belief, until_us=max(belief.from_us, end_us))


def read_lines(path: Path) -> Iterator[Line]:
    """Yield the lines of a file. Only the last line may be incomplete, because its writer is running or was killed."""
    torn = ""
    with _open(path) as file:
        for number, text in enumerate(file, 1):
            if torn:
                raise HistoryError(f"{path}: {torn}")
            try:
                yield _decoder.decode(text)
            except msgspec.MsgspecError as error:
                _check_version(path, text)
                torn = f"line {number} is not a valid history line: {error}"
            if not text.endswith(b"\n"):
                # The writer may still be writing this line. Stop here, because the next read would return the rest of
                # the line as if it were a new line.
                return


def _check_version(path: Path, text: bytes) -> None:
    try:
        found = msgspec.json.decode(text)
    except msgspec.DecodeError:
        return
    if isinstance(found, dict) and found.get("type") == "header" and found.get("version") != VERSION:
        problem = f"{path} has format version {found.get('version')}, but this release reads version {VERSION}"
        raise HistoryError(f"{problem}: check it with the release that wrote it")


def load(path: Path) -> History:
    """Load a saved history. Raise ``HistoryError`` if the file is unreadable or incomplete."""
    try:
        lines = list(read_lines(path))
    except (OSError, EOFError, UnicodeDecodeError) as error:
        raise HistoryError(f"{path} cannot be read: {error}") from None
    if lines and isinstance(lines[0], Header) and lines[0].version != VERSION:
        _check_version(path, _encoder.encode(lines[0]))
    if not lines or not isinstance(lines[0], Header):
        raise HistoryError(f"{path} does not start with a history header")
    if lines[-1] != End(lines=len(lines) - 1):
        raise HistoryError(f"{path} is truncated: one or more lines are missing")
    return join(lines)


def save(history: History, path: Path) -> None:
    """Write a history to one file, compressed if the file name ends in .gz."""
    parts: list[Iterable[Line]] = [
        [history.header],
        history.processes,
        history.faults,
        history.operations,
        history.beliefs,
        history.leaderships,
        history.member_terms,
        history.store_writes,
        history.poller_steps,
        history.sick_workers,
        history.tried_requests,
        history.effects,
        history.due_times,
        history.samples,
        history.events,
    ]
    count = 0
    with _open(path, "wb") as file:
        for line in itertools.chain(*parts):
            file.write(_encoder.encode(line) + b"\n")
            count += 1
        file.write(_encoder.encode(End(lines=count)) + b"\n")


def _open(path: Path, mode: Literal["rb", "wb"] = "rb") -> IO[bytes]:
    if path.suffix == ".gz":
        return gzip.open(path, mode)  # type: ignore[return-value]
    return path.open(mode)
