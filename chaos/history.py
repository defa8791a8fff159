"""A history: what clients asked of a cluster and were told, what was done to the cluster meanwhile, how it looked.

Recorded by ``chaos live``, judged by ``chaos check``, shown by the report. One file, one JSON object a line, the header
first. Rules:

1. A line about the same thing as an earlier one (see ``identity``) takes its place. A process writes an operation when
   it begins and again when it has ended, so a ``kill -9`` leaves the operation open, and nothing else is lost with it.
2. Times are whole microseconds of one monotonic clock since ``Header.started_us``. All who write share that clock.
3. An operation is ``done``; or ``refused``: certain that it did nothing and never will; or ``unknown``: it may have
   happened, or happen later. ``end_us`` is None as long as nobody was told anything: an open operation stays possible
   for ever.
4. What concerns different subjects is independent: each subject is judged by itself.

What an operation says, by action (fields not named are empty). What is asked for, such as the token of a release or the
attempt and value of a complete, is there from the begin; what is told, at the end:

===========  =========  ==========================================================================================
action       subject    fields
===========  =========  ==========================================================================================
acquire      lease/N    done: ``token`` granted to ``session``; refused: ``state`` "held" and the ``token`` that has it,
                        or another reason in ``state``, with ``token`` 0 (also when the client itself refused)
release      lease/N    done: the cluster said that ``session`` no longer has it under ``token``. A client that only
                        knows by its own clock that it has lost the lease was told nothing: unknown
look         lease/N    done: ``token`` of the holder, 0 when free. A linearizable read, unless ``stale_ms`` is not 0:
                        then a local one that said how old it may be (at least 1; -1: could not say)
check        lease/N    asked about ``token``: ``state`` "current", "stale" or "unknown"
begin        record/K   done: ``state`` "new" with ``attempt``; "in_progress" with ``attempt``; "completed" with
                        ``value``; "failed" with ``value``; or "unknown" with ``attempt``
complete     record/K   of ``attempt``, with ``value`` as the result
fail         record/K   of ``attempt``; ``state`` "retryable" or "final" (then ``value`` is the error)
read         record/K   like begin, but begins nothing: ``state`` "absent" too, and "retryable" with ``attempt``
set          switch/J   done: ``value`` is the id of the switch, ``state`` its mode
clear        switch/J   of the switch ``value``
read         switch/J   ``value`` is the id of the switch in force, "" when there is none; ``state`` its mode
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
GIVEN_UP = "given up"  # the error of an operation whose client did not wait for its end
# Kinds of faults that the suite did not cause, but saw: a node that did not answer; one that did, without a majority.
DOWN, CUT_OFF = SEEN = ("down", "cut-off")


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag_field="type", tag=str.lower):
    """A line."""


class Header(Record, frozen=True, kw_only=True, omit_defaults=False):
    """The first line: what was run, and how to run it again."""

    version: int = VERSION
    scenario: str
    about: str = ""  # the scenario in a sentence
    command: str = ""
    seed: int = 0
    started_wall_ms: int
    started_us: int  # on the monotonic clock of those who wrote; times in the file count from here
    nodes: tuple[str, ...]
    cluster: str = ""  # what kind of cluster, in words
    versions: dict[str, str] = {}
    settings: dict[str, Any] = {}  # the scenario as it was run
    # What the run must keep to; 0: it is not judged.
    recovery_ms_max: int = 0  # from the end of the last fault until every node serves again
    elections_max: int | None = None  # after the first; None: it is not judged
    leftover_ms_max: int = 0  # from the end of the last agent until its sessions and all that hung on them are gone
    standstill_ms_max: int = 0  # for which nothing could be decided
    answered_percent_min: float = 0  # of the requests
    failed_check: str = ""  # what the scenario's own check said, if it failed


class Operation(Record, frozen=True, kw_only=True):
    """Something that a client asked for. The table above says what the fields mean."""

    client: str  # PROCESS.NUMBER: asks one thing after another
    number: int  # within the client
    action: str
    subject: str
    node: str  # whose sidecar was asked
    intended_us: int  # when it was to begin; latency counts from here
    start_us: int
    end_us: int | None = None
    outcome: Literal["done", "refused", "unknown"] = "unknown"
    session: str = ""
    token: int = 0
    attempt: int = 0
    state: str = ""
    value: str = ""
    stale_ms: int = 0
    wait_ms: int = 0  # of an acquire: how long it was ready to stand in line, so its latency says little
    error: str = ""  # of one that is not done: the reason, as told


class Belief(Record, frozen=True, kw_only=True):
    """A client acted as the holder of a lease, from the grant until it gave it up, lost it, or its safe-until."""

    client: str
    subject: str
    token: int
    from_us: int
    until_us: int


class Effect(effects.Effect, frozen=True, kw_only=True, tag_field="type", tag="effect"):
    """A part of the work of a due time, as its agent noted it."""

    at_us: int  # never the same twice: it is their order

    @property
    def client(self) -> str:
        return self.agent


class DueTime(Record, frozen=True, kw_only=True):
    """What the cluster says in the end of a due time that existed by the schedule alone."""

    job: str
    due_ms: int
    outcomes: tuple[str, ...]  # one for each occurrence: "succeeded", "missed: deadline", ...; a missed range counts
    attempts: int = 0
    expected_us: int = 0  # when it was due
    result: str = ""  # as the cluster keeps it
    complete: bool = False  # by the policies of its job, no due time is left out
    noted: bool = False  # its agents note their effects: if there are none, nothing was done


class Fault(Record, frozen=True, kw_only=True):
    """Something that was done to the cluster. ``until_us`` None: it has no end, or the run ended first."""

    number: int
    kind: str
    target: str  # nodes or processes, with commas
    from_us: int
    until_us: int | None = None
    about: str  # in words, for a reader
    hit_leader: bool = False
    hit_holder: str = ""  # subject of a lease or a job whose holder it struck


class Process(Record, frozen=True, kw_only=True):
    """A process that ran clients, or a node: when it lived. One line a life."""

    name: str  # PROCESS of its clients, or the node; a later life of an agent has a name of its own
    kind: Literal["agent", "node"]
    from_us: int
    until_us: int | None = None
    how: str = ""  # it ended: "killed", "stopped", "status 1: ..."
    # Of an agent: operations that found no free client and a full line, and that fell into a time when it stood still.
    dropped: int = 0
    missed: int = 0


class Sample(Record, frozen=True, kw_only=True):
    """A node as it said of itself, or that it said nothing."""

    at_us: int
    node: str
    up: bool
    role: str = ""  # leader, follower, candidate
    term: int = 0
    leader: str = ""  # whom it follows
    ready: bool = False
    applied: int = 0
    digest: str = ""  # of its state, when it was asked for it
    sessions: int = -1
    leases: int = -1
    waiters: int = -1
    memory_bytes: int = 0
    open_files: int = 0
    cpu_ms: int = 0


class Event(Record, frozen=True, kw_only=True):
    """What the cluster's change stream told: what was decided, and why."""

    revision: int  # its place in the stream
    at_us: int
    kind: str  # "lease granted", "session expired", ...
    subject: str  # as of an operation; of a session, its id
    session: str = ""
    token: int = 0
    attempt: int = 0
    due_ms: int = 0
    why: str = ""


class End(Record, frozen=True, kw_only=True, omit_defaults=False):
    """The last line of a saved history: so many lines stand before it."""

    lines: int


Line = Header | Operation | Belief | Effect | DueTime | Fault | Process | Sample | Event | End
_decoder = msgspec.json.Decoder(Line)
_encoder = msgspec.json.Encoder()


def identity(line: Line) -> tuple[object, ...]:
    """Equal for two lines about the same thing, of which the later one holds."""
    match line:
        case Header():
            return ("header",)
        case Operation():
            return ("operation", line.client, line.number)
        case Belief():
            return ("belief", line.client, line.subject, line.token)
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
    """A file is no history, or one that this version cannot read. The text says what to do."""


class History(msgspec.Struct, kw_only=True):
    """All of it, each kind in the order of its times."""

    header: Header
    operations: list[Operation] = []
    beliefs: list[Belief] = []
    effects: list[Effect] = []
    due_times: list[DueTime] = []
    faults: list[Fault] = []
    processes: list[Process] = []
    samples: list[Sample] = []
    events: list[Event] = []

    @property
    def end_us(self) -> int:
        """When the last thing happened."""
        times = [each.end_us or each.start_us for each in self.operations]
        times += [each.at_us for each in self.samples]
        times += [each.until_us or each.from_us for each in self.faults]
        return max(times, default=0)


class Writer:
    """Appends lines; each leaves the process at once, so that a kill loses none."""

    def __init__(self, path: Path, started_us: int = 0) -> None:
        """``started_us``: as in the header."""
        self._file, self._started_us = path.open("ab", buffering=0), started_us

    def now_us(self) -> int:
        """The time to write of what happens now."""
        return time.monotonic_ns() // 1_000 - self._started_us

    def write(self, line: Line) -> None:
        self._file.write(_encoder.encode(line) + b"\n")

    def close(self) -> None:
        self._file.close()


def join(lines: Iterable[Line]) -> History:
    """One history of all lines, whoever wrote them. A belief ends with the process that had it."""
    latest: dict[tuple[object, ...], Line] = {}
    for line in lines:
        latest[identity(line)] = line
    by_kind: dict[type, list[Any]] = {}
    for line in latest.values():
        by_kind.setdefault(type(line), []).append(line)
    if Header not in by_kind:
        raise HistoryError("a history without its header: was the run ended before it had begun?")
    processes = sorted(by_kind.get(Process, []), key=lambda each: each.from_us)
    ended = {each.name: each.until_us for each in processes if each.kind == "agent" and each.until_us is not None}
    beliefs = [_within(belief, ended.get(belief.client.partition(".")[0])) for belief in by_kind.get(Belief, [])]
    return History(
        header=by_kind[Header][0],
        operations=sorted(by_kind.get(Operation, []), key=lambda each: (each.start_us, each.client)),
        beliefs=sorted(beliefs, key=lambda each: (each.from_us, each.token)),
        effects=sorted(by_kind.get(Effect, []), key=lambda each: each.at_us),
        due_times=sorted(by_kind.get(DueTime, []), key=lambda each: (each.due_ms, each.job)),
        faults=sorted(by_kind.get(Fault, []), key=lambda each: each.from_us),
        processes=processes,
        samples=sorted(by_kind.get(Sample, []), key=lambda each: (each.at_us, each.node)),
        events=sorted(by_kind.get(Event, []), key=lambda each: each.revision),
    )


def _within(belief: Belief, end_us: int | None) -> Belief:
    """Nobody believes anything after his end."""
    if end_us is None or belief.until_us <= end_us:
        return belief
    return msgspec.structs.replace(belief, until_us=max(belief.from_us, end_us))


def read_lines(path: Path) -> Iterator[Line]:
    """The lines of a file. Its last one may be torn (its writer was killed, or is at work), no other."""
    torn = ""
    with _open(path) as file:
        for number, text in enumerate(file, 1):
            if torn:
                raise HistoryError(f"{path}: {torn}")
            try:
                yield _decoder.decode(text)
            except msgspec.MsgspecError as error:
                _check_version(path, text)
                torn = f"line {number} is no line of a history: {error}"
            if not text.endswith(b"\n"):
                return  # what the writer has added meanwhile is the rest of this line


def _check_version(path: Path, text: bytes) -> None:
    try:
        found = msgspec.json.decode(text)
    except msgspec.DecodeError:
        return
    if isinstance(found, dict) and found.get("type") == "header" and found.get("version") != VERSION:
        told = f"{path} is of version {found.get('version')}, this is version {VERSION}"
        raise HistoryError(f"{told}: check it with the release that wrote it")


def load(path: Path) -> History:
    """A history that was saved. ``HistoryError`` says what is wrong with one that cannot be read."""
    try:
        lines = list(read_lines(path))
    except (OSError, EOFError, UnicodeDecodeError) as error:
        raise HistoryError(f"{path} cannot be read: {error}") from None
    if lines and isinstance(lines[0], Header) and lines[0].version != VERSION:
        _check_version(path, _encoder.encode(lines[0]))
    if not lines or not isinstance(lines[0], Header):
        raise HistoryError(f"{path} does not begin with the header of a history")
    if lines[-1] != End(lines=len(lines) - 1):
        raise HistoryError(f"{path} was cut short: its last line is missing, or some before it")
    return join(lines)


def save(history: History, path: Path) -> None:
    """Write it to one file, compressed when its name ends in .gz."""
    parts: list[Iterable[Line]] = [
        [history.header],
        history.processes,
        history.faults,
        history.operations,
        history.beliefs,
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
