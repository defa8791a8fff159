"""The entries and pages of a journal. The names of their fields are the stored format, as in the TypeScript client."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum, StrEnum


class Outcome(StrEnum):
    OPEN = "open"
    RESULT = "result"
    ERROR = "error"
    CANCELLED = "cancelled"  # by the handler, for example after its own timeout
    RETRY = "retry"  # an error that is not raised again


class Owed(IntEnum):
    NO = 0
    # The call ran beside an uncaught error, in another task. The retried task does not wait for it.
    BESIDE = 1
    # The call followed a caught error. No new effect waits for it, but a success does.
    CALL = 3


@dataclass(eq=False, slots=True)
class Entry:
    """One call."""

    label: str  # unique in the occurrence, and kept by the calls that replay this one
    group: str  # equal for identical calls
    call: str = ""  # the `call_id` of its key
    number: int = 0  # among the identical calls of a step
    inside: str = ""  # as in `Placement`
    after: str = ""  # the `TaskLocation.place` at which it was called
    task: str = ""  # the `TaskLocation.task`
    site: str = ""  # the `Site` of a step
    function: str = ""  # from the first failure on: a digest of its name, because a line can call several
    handling: bool = False  # True if it was called in an `except` block
    timed_out: bool = False  # True if its task had stopped waiting for the tasks that it started
    # Set if a timer may have started or cancelled it: the attempt's age by then, which that timer cannot have exceeded.
    elapsed_ms: int = 0
    bare: bool = False  # True for a step without arguments
    # These five are for a step with a key, after a failure (keyed_tries.py).
    keyed: bool = False
    behind: str = ""
    series: str = ""
    stamp: str = ""
    displaced: bool = False
    request: bool = False  # True for a model request that a metered client records
    answered: bool = False  # True once the handler has got the start of that request's response
    # The last run that reached the call, and that run's count of events when the call started and ended.
    token: int = 0
    started: int = 0
    ended: int = 0
    outcome: Outcome = Outcome.OPEN
    error: str = ""
    changes: str = ""  # what a call that failed has changed in its loop's state
    failed_token: int = 0  # the run in which it failed
    duration_ms: int = 0  # until it was cancelled
    doubt: bool = False  # True if the failure left the effect in doubt
    bound: bool = False  # True if replays raise its error again (`Journal.bind`)
    owed: Owed = Owed.NO
    # These are recorded at the end of an attempt.
    uncaught: bool = False  # True if its error has ended that attempt
    after_errors: str = ""  # if so: the groups or labels of the calls that failed just before it, separated by "/"
    asked_token: int = 0  # the last run in which it has asked for an approval
    job_scope: bool = False  # True if that effect has job scope

    @property
    def has_failed(self) -> bool:
        return self.outcome in (Outcome.ERROR, Outcome.CANCELLED)

    @property
    def is_new_work(self) -> bool:
        """True if the journal has no outcome to replay."""
        return self.outcome in (Outcome.OPEN, Outcome.RETRY)

    @property
    def predecessor(self) -> str:
        """The label of the call before this one."""
        return self.after.partition("/")[0]

    @property
    def holds_number(self) -> bool:
        """True if a result may be stored under the entry's number. A call that fails frees its number."""
        return self.outcome in (Outcome.OPEN, Outcome.RESULT)


@dataclass(frozen=True, slots=True)
class StoppedCall:
    """A call before which the run with this token was handed over."""

    token: int
    call: str  # as people see it


@dataclass(frozen=True, slots=True)
class Answer:
    """A person's answer about a held effect. The effect's record forgets these facts when it starts."""

    call: str  # the id of the held effect
    stands_for: str  # the id of the earlier one
    token: int  # the run that was held
    cleared: bool  # True if the person has accepted the new path


@dataclass(slots=True)
class Page:
    """Changes to the journal. An entry replaces an earlier one with its label."""

    token: int = 0  # the run that wrote the page
    concurrent: bool = False
    uncounted: bool = False  # True if that run asked for another attempt at no cost
    # For each effect that the run came to after an error: the run's count of events at that time.
    effects: dict[str, int] = field(default_factory=dict)
    entries: list[Entry] = field(default_factory=list)
    # The ids of the requests for approval that the run has withheld (_durable/endings.py).
    withheld: list[str] = field(default_factory=list)
    # By `Entry.group`: all such calls that no later attempt has reached. Only the last page counts.
    stopped_before: dict[str, StoppedCall] = field(default_factory=dict)
    # Only the last page counts.
    answers: list[Answer] = field(default_factory=list)
    bypassed: dict[str, list[str]] = field(default_factory=dict)  # as in `Facts`
