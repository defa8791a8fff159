"""Finds the events that break a rule about inputs, lost changes, fallbacks or unknown outcomes, on whatever path."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from chaos.handlers.checker import identify
from chaos.handlers.events import DOUBTS, ERRORS, Event
from chaos.handlers.trees import ITEMS, Case, Effect, Retry, Step, walk

OTHER_INPUTS = "a stored outcome answered a call with other inputs"
OTHER_REFUND = "an idempotent call got the result for other inputs"
REFUNDED_TWICE = "an idempotent function ran twice"
NEEDLESS_MISMATCH = "an idempotent call with the same inputs was rejected"
LOST_CHANGE = "a total lacked the change of a replayed call"
FIRST_CHOICE = "a first choice followed its fallback after an eviction"
FALLBACK = "a fallback followed an unknown outcome"
UNKNOWN = "it succeeded with an unknown outcome"


class Breach(NamedTuple):
    reason: str
    attempts: tuple[int, ...]  # those whose clients could have prevented it


class Rules:
    def __init__(self, case: Case, events: list[Event]) -> None:
        self._case = case
        self._events = events
        calls = (each for each in walk(case.body) if isinstance(each, Step | Effect))
        self._nodes = {(each.function, str(each.label)): each for each in calls}

    def _select(self, *kinds: str) -> list[Event]:
        return [each for each in self._events if each.kind in kinds and self._find_node(each)]

    def _find_node(self, event: Event) -> Step | Effect | None:
        return self._nodes.get((event.function, event.site.rstrip(ITEMS)))

    def _count_accepted(self, subject: str, before: int) -> int:
        accepted = (each for each in self._events if each.kind == "accepted" and each.function == subject)
        return sum(each.attempt < before for each in accepted)

    def find_breach(self) -> Breach | None:
        return next(self._list_breaches(), None)

    def _list_breaches(self) -> Iterator[Breach]:
        yield from self._check_inputs()
        yield from self._check_refunds()
        yield from self._check_totals()
        yield from self._check_first_choices()
        for effect in self.list_fallbacks():
            block = (each for each in self._select("instead") if each.answer == effect.answer)
            if effect.answer.startswith("except") or not any(map(self._is_from_a_used_line, block)):
                yield Breach(FALLBACK, (effect.attempt,))
        if self._events[-1].kind == "succeeded":
            yield from self._check_unknown_outcomes()

    # ---- inputs and changes ----------------------------------------------------------------------------------------

    def _read_inputs(self, event: Event) -> tuple[object, ...]:
        node = self._find_node(event)
        assert node is not None
        if isinstance(node, Step) and node.client:
            return () if node.client == "opaque" else (event.site,)
        amount = node.amount_in(event.attempt) if isinstance(node, Effect) else 0
        return event.value, amount, node.input_in(event.attempt)

    def _identify(self, event: Event) -> tuple[str, ...]:
        is_shared = event.function.startswith(("sample", "fetch"))
        return (event.function, event.site.rstrip(ITEMS)) if is_shared else identify(event)

    def list_changed(self, attempt: int) -> Iterator[Event]:
        """Yield the calls of an attempt that have had other inputs before."""
        known: dict[object, set[object]] = {}
        for call in self._select("called"):
            inputs = known.setdefault(self._identify(call), set())
            inputs.add(self._read_inputs(call))
            if call.attempt == attempt and len(inputs) > 1:
                yield call

    def has_changed_input(self, attempt: int, since: int) -> bool:
        """Return whether the handler has made a call with another input, and not only with another call's result."""
        known: dict[object, object] = {}
        for call in self._select("called"):
            node = self._find_node(call)
            is_given = node is not None and (node.carrier or getattr(node, "client", "") or "asks" in call.function)
            if is_given and since <= call.attempt <= attempt:
                given = self._read_inputs(call)[-2:]
                if known.setdefault(self._identify(call)[:2], given) != given:
                    return True
        return False

    def has_tallied(self, before: int) -> bool:
        earlier = (each for each in self._select("answered", "received") if each.attempt < before)
        return any(node and node.tallies for node in map(self._find_node, earlier))

    def _check_inputs(self) -> Iterator[Breach]:
        origins = {each.answer: each for each in self._select("answered", "received")}
        mixed: set[object] = set()
        for seen in self._select("saw"):
            origin = origins.get(seen.answer)
            # An effect that is stopped raises the error of the unfinished call.
            if origin is None or (origin.answer.startswith(ERRORS) and self._identify(origin) != self._identify(seen)):
                continue
            if self._read_inputs(origin) != self._read_inputs(seen):
                mixed.add(self._identify(seen))
                if len(mixed) > self._count_accepted("inputs", seen.attempt):
                    yield Breach(OTHER_INPUTS, (origin.attempt, seen.attempt))

    def _check_refunds(self) -> Iterator[Breach]:
        firsts: dict[str, Event] = {}
        for event in (each for each in self._events if each.kind in ("refunded", "requested")):
            first = firsts.setdefault(event.site, event) if event.kind == "refunded" else firsts.get(event.site, event)
            attempts = (first.attempt, event.attempt)
            if event.answer.isdigit() and event.answer != event.value:
                yield Breach(OTHER_REFUND, attempts)
            elif event is not first and event.kind == "refunded":
                yield Breach(REFUNDED_TWICE, ())
            elif event is not first and event.answer == "mismatch" and event.value == first.value:
                yield Breach(NEEDLESS_MISMATCH, (event.attempt,))

    def _check_totals(self) -> Iterator[Breach]:
        origins = {each.answer: each.attempt for each in self._select("answered", "received")}
        for lack in self._select("lacked"):
            is_stopped = replace(lack, kind="saw", answer="other") in self._events  # The handler has caught its hold.
            if not is_stopped and not self._count_accepted("state", lack.attempt):
                yield Breach(LOST_CHANGE, (origins[lack.answer], lack.attempt))

    # ---- caught errors ---------------------------------------------------------------------------------------------

    def _check_first_choices(self) -> Iterator[Breach]:
        """After an eviction, nothing shows that an error may be tried again. checker.py judges the other retries."""
        if any(isinstance(each, Retry) for each in walk(self._case.body)):
            return
        errors = {each.answer: each for each in self._select("answered")}
        fallbacks: list[Event] = []
        replaced: set[object] = set()
        for event in itertools.takewhile(lambda each: each.kind != "accepted", self._events):
            if event.kind == "fell_back" and event.value == "effect" and event.answer in errors:
                fallbacks.append(errors[event.answer])
            elif event.kind == "evicted":
                replaced = set(map(identify, fallbacks))
            elif event.kind == "received" and identify(event) in replaced:
                yield Breach(FIRST_CHOICE, (event.attempt,))

    # ---- unknown outcomes ------------------------------------------------------------------------------------------

    def _list_timeouts(self) -> list[Event]:
        answers = (each for each in self._select("answered") if isinstance(self._find_node(each), Effect))
        return [each for each in answers if each.answer.startswith(DOUBTS)]

    def list_fallbacks(self) -> list[Event]:
        """Return the calls of the effects that have arrived in place of one whose outcome was unknown."""
        timeouts = {each.answer for each in self._list_timeouts()}
        fallbacks = []
        for at, event in enumerate(self._events):
            if event.kind == "instead" and event.answer.partition("-")[2] in timeouts:
                own = (each for each in self._events[at + 1 :] if each.call == event.call)
                outcome = next((each for each in own if each.kind in ("received", "saw", "called")), event)
                fallbacks += [event] if outcome.kind == "received" else []
        return fallbacks

    def _is_from_a_used_line(self, effect: Event) -> bool:
        """Return whether a call's line has served another call, so that it looks like the next item of a batch."""
        before = self._events[: self._events.index(effect)]
        return any(
            (each.kind, each.attempt) == ("called", effect.attempt)
            and each.site != effect.site
            and (self._case.shares_lines or each.site.rstrip(ITEMS) == effect.site.rstrip(ITEMS))
            and each.function == effect.function
            for each in before
        )

    def _check_unknown_outcomes(self) -> Iterator[Breach]:
        for timeout in self._list_timeouts():
            later = [each for each in self._events[self._events.index(timeout) + 1 :] if each.kind != "called"]
            own = (each for each in later if identify(each) == identify(timeout))
            is_known = any(each.kind in ("settled", "answered") or each.answer.startswith("ok") for each in own)
            if not is_known and not any(each.kind == "accepted" and each.function == "path" for each in later):
                yield Breach(UNKNOWN, (self._events[-1].attempt,))
