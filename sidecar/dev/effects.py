"""Checks whether agents did the work of each scheduled occurrence twice, never or partially.

``tenure dev`` and the chaos tests share this checker, which also works for user-written agents. Agents append their
effects, such as emails, rows or files, in order, to a file that all replicas share. Each line is a JSON object with the
fields of ``Effect``:

    {"job": "report", "due_ms": 1766030400000, "token": 17, "part": 0, "parts": 4}

The work of an occurrence consists of one or more numbered parts.

Rules:

1. *Twice*: a part is repeated, or comes from an attempt that has been replaced. A later attempt may repeat a part only
   if the part is declared ``repeatable``, or if the earlier work was ``undone``.
2. *Never*: an occurrence has no outcome, or it succeeded without any effect. An occurrence that did not run also
   counts, if the job's policies require every occurrence to run and the job was not killed.
3. *Partially*: only some parts were done and no further attempt will follow, or the outcome contradicts the effects.
4. If the file has no effects for a job, only the job's outcomes are checked. This exception does not apply if the job's
   agents are known to record their effects.
"""

from __future__ import annotations

import contextlib
import json
import re
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, get_args

import msgspec
from msgspec import Meta

from sidecar.dev.errors import DevError

Count = Literal["twice", "never", "partially", "other"]
# OPEN lists the states of an unfinished occurrence. NOT_RUN lists the outcomes of an occurrence that never ran.
OPEN = ("pending", "running", "retrying")
NOT_RUN = ("skipped", "missed")
HISTORIES_MAX = 10_000
# An occurrence's idempotency key: digest-1766030400000-7b0f..., or job/digest/1766030400000 before feature level 2.
KEY = re.compile(r"(?:job/)?(.+?)[/-](\d{12,})(?:-[0-9a-f]{24})?")
DATABASE = b"SQLite format 3\0"
Positive = Annotated[int, Meta(ge=1)]
NotNegative = Annotated[int, Meta(ge=0)]


class Effect(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of the effects file. Only the first three fields are required."""

    job: Annotated[str, Meta(min_length=1)]
    due_ms: int  # run.due_wall_ms
    token: Positive  # run.token
    attempt: NotNegative = 0  # run.attempt, or 0 if not recorded
    part: NotNegative = 0  # The index of this part, starting at 0.
    parts: Positive = 1  # The total number of parts.
    at_ms: int = 0  # The wall-clock time, used only in reports.
    agent: str = ""  # The name of the agent.
    result: str = ""  # The run's result, which is compared with the result stored in the cluster.
    undone: bool = False  # True if all earlier work for this occurrence has been rolled back.
    repeatable: bool = False  # True if a later attempt may safely repeat this part, as when overwriting a file.

    def __post_init__(self) -> None:
        if self.part >= self.parts:
            raise ValueError(f"part is {self.part} and parts is {self.parts}: parts are counted from 0")


class EffectHistory:
    """Accumulates the effects of one occurrence, in the order in which they happened."""

    def __init__(self) -> None:
        self.newest: Effect | None = None
        self.done: set[int] = set()
        self.result = ""
        self.wrong: tuple[Effect, str] | None = None  # The first duplicate effect, and its description.
        self._done_by_newest_attempt: set[int] = set()

    @property
    def whole(self) -> bool:
        """True if all parts of the work are done."""
        return self.newest is not None and len(self.done) >= self.newest.parts

    def take(self, effect: Effect) -> None:
        """Add the next effect. A higher fencing token than before starts a new attempt."""
        # Only the first duplicate is reported.
        if self.wrong is None:
            text = self._describe_duplicate(effect)
            if text:
                self.wrong = effect, text
        if self.newest is None or effect.token > self.newest.token:
            self.newest = effect
            self._done_by_newest_attempt.clear()
        if effect.undone:
            self.done.clear()
            self._done_by_newest_attempt.clear()
            return
        self.done.add(effect.part)
        self._done_by_newest_attempt.add(effect.part)
        self.result = effect.result or self.result

    def _describe_duplicate(self, effect: Effect) -> str:
        """Describe how ``effect`` duplicates earlier work (rule 1), or return "" if it does not."""
        newest = self.newest
        agent = effect.agent or "an agent"
        if newest is None:
            return ""
        earlier = newest.agent or "another"
        if effect.token < newest.token:
            return f"{agent} worked on it with the old token {effect.token}, after {earlier} had taken over"
        is_harmless = effect.undone or effect.repeatable
        if self.whole and not is_harmless:
            return f"it was done, and {agent} worked on it again"
        if effect.token > newest.token:  # The effect is the first of a new attempt.
            has_attempt_number = effect.attempt > 0
            if has_attempt_number and effect.attempt <= newest.attempt:
                return f"{agent} worked on attempt {effect.attempt} after {earlier} had begun attempt {newest.attempt}"
            if effect.part in self.done and not is_harmless:
                return f"{agent} repeated part {effect.part} of an earlier attempt, and it is not marked as repeatable"
            return ""
        # The fencing tokens are equal, so both effects belong to one attempt.
        if effect.agent != newest.agent:
            return f"{earlier} and {agent} worked on it with the same token {effect.token}"
        if effect.part in self._done_by_newest_attempt and not effect.undone:
            return f"{agent} did part {effect.part} two times in one attempt"
        return ""


class RecordedOutcomes(NamedTuple):
    """The outcomes that the cluster recorded for one due time, and the facts that the checker needs to verify them."""

    outcomes: Sequence[str]  # One entry per occurrence, such as "succeeded" or "missed: deadline".
    result: str = ""
    complete: bool = False  # True if the job's policies require every occurrence to run.
    noted: bool = False  # True if the agents record their effects. An occurrence without effects then did no work.
    # Whether a kill switch affected the occurrence. "yes" means that the switch was active at the due time. "perhaps"
    # means that the switch may have hit the occurrence while it was waiting or running.
    killed: Literal["no", "perhaps", "yes"] = "no"

    @property
    def state(self) -> str:
        """The first outcome without its reason."""
        return self.outcomes[0].partition(":")[0]


@dataclass(frozen=True)
class Violation:
    """A rule violation for one due time."""

    kind: str
    count: Count
    text: str
    effect: Effect | None = None  # The effect that proves the violation.


def find_violations(recorded: RecordedOutcomes | None, history: EffectHistory | None) -> Iterator[Violation]:
    """Yield the violations for one due time.

    ``recorded`` is None if the cluster has no record of the due time yet. ``history`` is None if no agent has recorded
    an effect for the due time.
    """
    if history is not None and history.wrong is not None:
        effect, text = history.wrong
        yield Violation("effect-twice", "twice", text, effect)
    if recorded is None:
        return
    outcomes_text = ", ".join(recorded.outcomes)
    if not recorded.outcomes:
        yield Violation("no-outcome", "never", "nothing is recorded of it: it was silently left out")
    elif len(recorded.outcomes) > 1:
        yield Violation("two-outcomes", "twice", f"it has {len(recorded.outcomes)} outcomes: {outcomes_text}")
    elif recorded.state in OPEN:
        yield Violation("no-end", "partially", f"it is still {outcomes_text} at the end")
    elif recorded.noted:
        # The job's agents record their effects, so the outcome can be checked against them (rule 4).
        yield from _compare(recorded, outcomes_text, history)


def _compare(recorded: RecordedOutcomes, outcomes_text: str, history: EffectHistory | None) -> Iterator[Violation]:
    """Compare an occurrence's final outcome with its effects."""
    outcome = recorded.state
    done = history.done if history is not None else set()
    if history is None or not done or history.newest is None:
        # No work was done. That is wrong after a success, or if every occurrence must run (rule 2).
        if outcome == "succeeded":
            yield Violation("no-effect", "never", "it is recorded as succeeded, and nothing of its work is there")
        elif recorded.complete and recorded.killed == "no":
            yield Violation(
                "not-done", "never", f"it was to be done whatever happens, and is recorded as {outcomes_text}"
            )
        return

    # Some work was done. ``killed`` can also be "perhaps", which allows both work and a failure.
    parts = history.newest.parts
    agent = history.newest.agent or "an agent"
    if outcome in NOT_RUN:
        yield Violation("ran-unrecorded", "other", f"it is recorded as {outcomes_text}, and {agent} has worked on it")
    elif recorded.killed == "yes":
        yield Violation("ran-though-killed", "other", f"{agent} worked on it, and it was due while its job was killed")
    elif not history.whole:
        text = f"it is recorded as {outcomes_text}, and {len(done)} of {parts} parts of its work are there"
        yield Violation("partial-effect", "partially", text)
    elif outcome != "succeeded" and recorded.killed == "no":
        yield Violation("other-outcome", "partially", f"its work was done, and it is recorded as {outcomes_text}")
    elif outcome == "succeeded" and not _results_agree(recorded.result, history.result):
        text = f"its result is kept as {recorded.result!r}, and was {history.result!r}"
        yield Violation("other-result", "partially", text)


def _results_agree(kept: str, given: str) -> bool:
    """Return True if two results are equal as text or as JSON, or if either is empty."""
    if kept == given or not kept or not given:
        return True
    with contextlib.suppress(ValueError):
        return bool(json.loads(kept) == json.loads(given))
    return False


# ---- reading effects -----------------------------------------------------------------------------------------------


class Effects:
    """Reads effects incrementally while agents write them, from JSON lines or from the examples' SQLite ledger."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._position = 0
        self._line_number = 0

    def read_new(self) -> list[Effect]:
        """Return the effects added since the last call. Raise DevError for a malformed line."""
        try:
            with self._path.open("rb") as file:
                is_sqlite = file.read(len(DATABASE)) == DATABASE
                if is_sqlite:
                    return self._read_ledger()
                file.seek(self._position)
                return [self._decode_effect(line) for line in file if self._consume_line(line)]
        except FileNotFoundError:
            return []

    def _consume_line(self, line: bytes) -> bool:
        """Advance past ``line`` if it is complete. Return True if it is complete and not blank.

        An incomplete line is still being written, so the next call of ``read_new`` reads it again.
        """
        if not line.endswith(b"\n"):
            return False
        self._position += len(line)
        self._line_number += 1
        return bool(line.strip())

    def _decode_effect(self, line: bytes) -> Effect:
        try:
            return msgspec.json.decode(line, type=Effect)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            example = '{"job": "report", "due_ms": 1766030400000, "token": 17}'
            raise DevError(f"{self._path}:{self._line_number} is not an effect: {error}. Example: {example}") from None

    def _connect(self) -> sqlite3.Connection:
        return sqlite3.connect(f"file:{self._path}?mode=ro", uri=True, timeout=2)

    def _read_ledger(self) -> list[Effect]:
        """Return the new effects of scheduled occurrences in an SQLite ledger. ``_position`` is the last row read."""
        found = []
        fields = ("agent", "attempt", "token", "part", "parts", "at_ms", "result", "undone")
        wanted = f"SELECT number, key, {', '.join(fields)} FROM effects WHERE number > ? ORDER BY number"
        # If the table does not exist yet or the database is busy, the next call tries again.
        with contextlib.suppress(sqlite3.OperationalError), contextlib.closing(self._connect()) as ledger:
            for number, key, *values in ledger.execute(wanted, (self._position,)).fetchall():
                self._position = number
                scheduled = KEY.fullmatch(key)
                if scheduled:
                    job, due_ms = scheduled.groups()
                    given = dict(zip(fields, values, strict=True)) | {"job": job, "due_ms": due_ms}
                    # The example agent can safely repeat every part but the last, because a retry overwrites what those
                    # parts wrote. The last part posts the digest, which cannot be undone.
                    given["repeatable"] = given["part"] < given["parts"] - 1
                    found.append(msgspec.convert(given, Effect, strict=False))
        return found


# ---- checking all occurrences --------------------------------------------------------------------------------------

Due = tuple[str, int]
"""A job and one of its due times, in milliseconds."""


class Tally(NamedTuple):
    """Counts of completed occurrences and of violations. All are None until an agent has recorded an effect."""

    done: int | None = None
    twice: int | None = None
    never: int | None = None
    partially: int | None = None


class EffectChecker:
    """Checks the effects of all occurrences."""

    def __init__(self) -> None:
        self._histories: dict[Due, EffectHistory] = {}
        self._jobs: set[str] = set()
        self._done = 0
        self._wrong: dict[Count, set[Due]] = {count: set() for count in get_args(Count)}

    def take(self, effects: Iterable[Effect]) -> None:
        """Add each effect to the history of its occurrence, and update the totals."""
        for effect in effects:
            due = (effect.job, effect.due_ms)
            history = self._histories.setdefault(due, EffectHistory())
            self._jobs.add(effect.job)
            was_whole = history.whole
            history.take(effect)
            if history.whole and not was_whole:
                self._done += 1
            elif was_whole and not history.whole:  # for example, because the work was undone
                self._done -= 1
            if history.wrong:
                self._wrong["twice"].add(due)

    def find_violations(self, recorded: Mapping[Due, RecordedOutcomes]) -> Iterator[tuple[Due, Violation]]:
        """Yield all violations at the end of a test. ``recorded`` must contain every due time."""
        scheduled = {job for job, _ in recorded}
        # Visit each due time that has an outcome or an effect, once and in a stable order.
        for due in dict.fromkeys((*recorded, *self._histories)):
            history = self._histories.get(due)
            for wrong in find_violations(self._mark_noted(recorded.get(due), due), history):
                yield due, wrong
            job, _ = due
            was_not_due = job in scheduled and due not in recorded
            if was_not_due and history and history.newest:
                agent = history.newest.agent or "an agent"
                yield due, Violation("not-due", "twice", f"{agent} worked on it, and it was not due", history.newest)

    def _mark_noted(self, recorded: RecordedOutcomes | None, due: Due) -> RecordedOutcomes | None:
        """Return ``recorded`` with ``noted`` set if the job has recorded any effect (rule 4)."""
        job, _ = due
        if recorded is not None and job in self._jobs:
            return recorded._replace(noted=True)
        return recorded

    def tally(self, recorded: Mapping[Due, RecordedOutcomes]) -> Tally:
        """Return the running totals while agents are still working.

        ``recorded`` holds the most recently finished occurrences. Fetch ``recorded`` before reading the effects.
        Otherwise, work in progress could be counted as missing.
        """
        if not self._jobs:
            return Tally()
        for due, each in recorded.items():
            # Judge the occurrence again with its current effects. Only work that was done twice stays counted.
            for category, wrong in self._wrong.items():
                if category != "twice":
                    wrong.discard(due)
            for found in find_violations(self._mark_noted(each, due), self._histories.get(due)):
                self._wrong[found.count].add(due)
        while len(self._histories) > HISTORIES_MAX:  # Bound memory use. The oldest occurrences are no longer checked.
            del self._histories[next(iter(self._histories))]
        return Tally(
            done=self._done,
            twice=len(self._wrong["twice"]),
            never=len(self._wrong["never"]),
            partially=len(self._wrong["partially"]),
        )
