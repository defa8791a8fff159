"""One scenario: the interruptions that are planned, and a record of everything that happens.

A *spot* is a place where a fault can strike, such as "after effect". A `Point` is a fault at one visit of a spot, and a
*plan* is a sequence of points. A scenario *offers* the points that a longer plan could add. A *source* is a list, a
mock or a function that the test has named in ``effects``.
"""

from __future__ import annotations

import functools
import json
import threading
from collections import Counter
from collections.abc import Callable, Collection
from contextvars import ContextVar
from dataclasses import dataclass, field
from http.client import IncompleteRead
from typing import Any, Literal, NamedTuple, get_args

from tenure._api.run import NotNow
from tenure._base.stored_response import ErrorResponse, StoredResponse
from tenure._durable.calls import current_call
from tenure.testing._explore.result import ProblemKind
from tenure.testing._explore.tripwire import Tripwire
from tenure.testing._explore.varying import SeenCall
from tenure.testing._explore.world import MockCall, World

Fault = Literal[
    "crash", "timeout", "deferral", "shutdown", "hand_over", "kill", "rejection", "unreadable", "missing_result",
    "next_occurrence",
]  # fmt: skip
FAULTS: tuple[Fault, ...] = get_args(Fault)
CRASH: tuple[Fault, ...] = ("crash",)
TEXT_MAX = 80

_SENTENCES = {
    "crash": "The process crashes {}.",
    "timeout": "The call times out {}.",
    "deferral": "The run is deferred (NotNow) {}.",
    "shutdown": "The agent shuts down and cancels the run {}.",
    "hand_over": "A deploy starts to hand runs over {}.",
    "kill": "An operator kills the run {}.",
    "rejection": "The service answers 429 {}.",
    "unreadable": "The response cannot be read {}.",
}


class Crash(BaseException):
    """Unwinds the handler after a simulated crash."""


class Point(NamedTuple):
    """A planned interruption. It happens when the handler reaches a spot, such as "before step", for the n-th time.

    Spots do not include step or effect names, because a model may choose different names in each run.
    """

    fault: Fault
    spot: str
    visit: int

    @property
    def source(self) -> str:
        """The real-world effect in a spot such as "after:email", or ""."""
        return self.spot.partition(":")[2]


Plan = tuple[Point, ...]


class PathHold(NamedTuple):
    """The hold of an attempt that has left the recorded path."""

    effect: str
    in_thread: bool  # True if the effect has waited in a thread


class CallId(NamedTuple):
    name: str
    key: str
    arguments: str = ""  # their digests, for an effect


@dataclass(eq=False)
class EffectCall:
    """One call of an effect's function."""

    key: str
    name: str
    label: str
    outer: EffectCall | None
    thread: int | None = None  # Set if the function blocks its thread.
    running: bool = True
    # True if a rejection was injected into the call.
    rejected: bool = False
    # The stored result, once the function has returned.
    result: bytes | None = None
    events: list[WorldEvent] = field(default_factory=list)


@dataclass(eq=False)
class WorldEvent:
    """One execution of a real-world effect."""

    source: str
    value: Any

    def __str__(self) -> str:
        text = repr(self.value)
        if isinstance(self.value, tuple) and text.startswith("("):
            text = text[1:-1].rstrip(",")  # Print email('ann'), not email(('ann',)).
        return f"{self.source}({shorten(text)})"


class Finding(NamedTuple):
    """A problem found in one scenario. The problem's story (its printed sequence of events) must include ``events``."""

    kind: ProblemKind
    effect: str
    summary: str
    events: Collection[WorldEvent] = ()
    hint: str = ""


class Line(NamedTuple):
    """One sentence in the printed account of a scenario.

    A long account is shortened to its essential lines and the lines about the reported effect.
    """

    text: str | WorldEvent
    essential: bool = False


def shorten(text: str) -> str:
    return text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX - 3]}..."


_current_effect: ContextVar[EffectCall | None] = ContextVar("tenure_explore_effect", default=None)


def running_effect() -> EffectCall | None:
    """Return the innermost effect that the caller is running in, or None."""
    effect = _current_effect.get()
    while effect is not None and not effect.running:
        effect = effect.outer
    return effect


class Scenario:
    """Injects the planned interruptions in order, and collects the points where one more could be injected."""

    def __init__(
        self,
        world: World,
        plan: Plan,
        may_repeat: Collection[str],
        timeout_error: Callable[[], BaseException],
    ) -> None:
        self.plan = plan
        self.pending = list(plan)  # the interruptions that have not happened yet
        self.further: list[Point] = []  # the points after the last of them, which can extend the plan
        self.story: list[Line] = []
        self.events: dict[str, list[WorldEvent]] = {name: [] for name in world.names}
        self.effects: list[EffectCall] = []
        self.latest_calls: dict[str, EffectCall] = {}  # by record key
        # The problems that show while the scenario runs, by kind and effect. The checker finds the others afterwards.
        self.findings: dict[tuple[str, str], Finding] = {}
        self.path_hold: PathHold | None = None
        self.calls: dict[str, SeenCall] = {}  # by key
        self.varying: dict[str, str] = {}  # the functions whose inputs have differed, each with the first consequence
        self.note_result: Callable[[str, bytes], None] = lambda key, stored: None
        self.answers: list[bool] = []  # for each injected fault: whether a handler may answer it with a fallback
        # For each try of a step or an effect: how many real-world effects that must not repeat had happened by then.
        self.tries: dict[CallId, list[int]] = {}
        self.finished: set[CallId] = set()
        self.failures = 0  # the number of attempts that have neither succeeded nor asked for an approval
        self.notices: dict[tuple[int, str], str] = {}  # the first of each kind, for each name of a call or an agent
        # How much had happened when the occurrence first waited for a person, after the last planned fault.
        self.first_wait: tuple[int, ...] | None = None
        self.ending = ""
        self.error: BaseException | None = None
        self.tripwire = Tripwire(world.lists, self.before_call, self._after_user_call)
        # State of the current attempt.
        self.stopped_by: Fault | None = None
        self.rejected = False
        self.stop: Callable[[Fault], None] = lambda fault: None
        self._at_crash: list[tuple[Any, Any]] = []
        self.world = world
        self._may_repeat = may_repeat
        self._timeout_error = timeout_error
        self._visits: Counter[str] = Counter()
        self._lock = threading.RLock()
        self._polling = False
        self._arm()

    @property
    def crashed(self) -> bool:
        return self.stopped_by == "crash"

    @functools.cached_property
    def work(self) -> Counter[tuple[str, str]]:
        """The numbers of different calls and of real-world effects by name, once the scenario has ended."""
        work = Counter(("call", call.name) for call in self.tries)
        for name, events in self.events.items():
            # For an effect that may repeat, it only matters whether it has happened at all.
            work["event", name] = min(len(events), 1) if name in self._may_repeat else len(events)
        return work

    def note_try(self, call: CallId) -> None:
        self.poll()
        happened = sum(len(events) for name, events in self.events.items() if name not in self._may_repeat)
        self.tries.setdefault(call, []).append(happened)

    def add_sentence(self, text: str, *, essential: bool = False) -> None:
        self.story.append(Line(text, essential))

    def report(self, finding: Finding) -> None:
        self.findings.setdefault((finding.kind, finding.effect), finding)

    def begin_effect(self, key: str, name: str, label: str, *, blocking: bool) -> EffectCall:
        """Attribute the caller's next real-world effects to a call."""
        effect = EffectCall(key, name, label, running_effect(), threading.get_ident() if blocking else None)
        self.latest_calls[key] = effect
        self.effects.append(effect)
        _current_effect.set(effect)
        return effect

    def end_attempt(self) -> None:
        """Reset the attempt's state. If it crashed, undo the changes that the handler made after the crash."""
        if self.crashed:
            self.world.restore(self._at_crash)
        self.stopped_by = None
        self.rejected = False
        for effect in self.effects:
            effect.running = False

    # ---- interruption points -----------------------------------------------------------------------------------

    def reach(self, spot: str, where: str, faults: tuple[Fault, ...] = CRASH) -> None:
        """Pass a point where the handler can be interrupted, and inject a fault if one is planned here."""
        with self._lock:
            self.poll()
            self._visits[spot] += 1
            self._offer(spot, self._visits[spot], faults)
            self._inject(spot, self._visits[spot], where, faults)

    def _offer(self, spot: str, visit: int, faults: tuple[Fault, ...]) -> None:
        """Note the faults that a longer plan could inject here."""
        if not self.pending:
            # An attempt that is already stopping can only crash.
            possible = [fault for fault in faults if self.stopped_by is None or fault == "crash"]
            self.further += [Point(fault, spot, visit) for fault in possible]

    def _inject(self, spot: str, visit: int, where: str, faults: Collection[Fault]) -> None:
        """Inject the next planned fault if it belongs to this visit of the spot. ``where`` completes its sentence."""
        if self.crashed:
            raise Crash
        if not self.pending:
            return
        point = self.pending[0]
        fault = point.fault
        if point.spot != spot or point.visit != visit or fault not in faults:
            return

        del self.pending[0]
        fails_repeatable_call = fault in ("timeout", "unreadable") and point.source in self._may_repeat
        allows_fallback = fails_repeatable_call or fault in ("rejection", "deferral")
        self.answers.append(allows_fallback)
        self._arm()
        self.add_sentence(_SENTENCES[fault].format(where), essential=True)

        self._raise_if_catchable(fault, spot)
        self._stop_attempt(fault)

    def _raise_if_catchable(self, fault: Fault, spot: str) -> None:
        """Raise the fault's error, if the fault is one that the handler can catch."""
        if fault == "timeout":
            raise self._timeout_error()
        if fault == "unreadable":
            raise json.JSONDecodeError("simulated unreadable response", "", 0) from IncompleteRead(b"")
        if fault == "rejection":
            self.rejected = True
            if (effect := running_effect()) is not None:
                effect.rejected = True
            raise ErrorResponse(StoredResponse(429, b""))
        if fault == "deferral":
            deferral = NotNow("simulated deferral")
            call = current_call.get()
            if spot != "after checkpoint" and call is not None:
                # Treat the deferral as raised by the call's function, as a real one is, so that replays raise it again.
                call.own_error = deferral
            raise deferral

    def _stop_attempt(self, fault: Fault) -> None:
        self.stopped_by = fault
        if fault == "crash":
            # A dead process runs no cleanup code, so whatever happens from here on is undone later.
            self._at_crash = self.world.snapshot()
        self.stop(fault)
        if fault == "crash":
            raise Crash

    def _arm(self) -> None:
        """Arm the tripwire only if the next fault is at a polled effect. A mock reports its calls itself."""
        self.tripwire.armed = bool(self.pending) and self.pending[0].source in self.world.polled

    # ---- real-world effects ------------------------------------------------------------------------------------

    def observe(self) -> None:
        """Record new real-world effects now, while the task that caused them is still known."""
        with self._lock:
            if not self.crashed and not self._is_bystander():
                self._record_new_entries()

    def _is_bystander(self) -> bool:
        """Return whether only another thread is inside an effect. It may have added an entry, and will record it."""
        own = (None, threading.get_ident())
        return running_effect() is None and any(each.running and each.thread not in own for each in self.effects[-1:])

    def poll(self) -> None:
        """Record new real-world effects. Raise Crash if the attempt has crashed."""
        with self._lock:
            if self.crashed:
                raise Crash
            self._record_new_entries()
            if self.tripwire.armed:
                # The tripwire should have injected the fault when the effect happened, but missed the effect. Inject
                # the fault now. An error cannot be injected this late, because the call that would raise it has
                # already returned.
                self._inject_after(("crash", "shutdown", "kill"))

    def _record_new_entries(self) -> bool:
        """Record the new entries of all polled sources, and return whether there were any.

        A nested call does nothing.
        """
        if self._polling:
            return False
        self._polling = True
        found = False
        try:
            for name, source in self.world.polled.items():
                for value in source.read_new():
                    self._record(name, value)
                    found = True
        finally:
            self._polling = False
        return found

    def _record(self, source: str, value: object) -> None:
        """Add a real-world effect to the scenario, and offer the interruption points before and after it."""
        event = WorldEvent(source, value)
        self.events[source].append(event)
        self.story.append(Line(event))
        effect = running_effect()
        visit = len(self.events[source])
        can_stop_before = isinstance(value, MockCall) or source in self.world.lists.values()  # a mock or a list
        # A rejection after an effect's first real-world effect would only show again that the effect can be partial.
        is_first = effect is None or not effect.events
        if can_stop_before and is_first:
            # Inside an effect, the spot "inside effect" already offers a crash at this moment.
            self._offer(f"before:{source}", visit, ("rejection",) if effect else ("crash", "rejection"))
        if effect is not None and source not in self._may_repeat:
            effect.events.append(event)
        self._offer(f"after:{source}", visit, ("crash", "timeout", "unreadable", "shutdown", "kill"))

    def _inject_after(self, faults: Collection[Fault] = FAULTS) -> None:
        """Inject the next planned fault if it follows a real-world effect that has now happened."""
        if not self.pending:
            return
        _, spot, visit = self.pending[0]
        when, _, source = spot.partition(":")
        if when != "after":
            return
        events = self.events[source]
        if len(events) >= visit:
            self._inject(spot, visit, f"after {events[visit - 1]} has happened", faults)

    def _after_user_call(self) -> None:
        with self._lock:
            if not self.crashed and not self._is_bystander() and self._record_new_entries():
                self._inject_after()

    def before_call(self, source: str) -> None:
        with self._lock:
            self.poll()
            visit = len(self.events[source]) + 1
            self._inject(f"before:{source}", visit, f"just before the next {source}", ("crash", "rejection"))

    def after_call(self, source: str, value: object) -> None:
        with self._lock:
            self.poll()
            self._record(source, value)
            self._inject_after()
