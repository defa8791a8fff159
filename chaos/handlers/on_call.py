"""A truthful operator, who takes one occurrence to its end.

A hold of the path has no true answer. The operator accepts it, which shows whether the hold was needed and whether one
answer is enough. A stored outcome for inputs that have really changed is not accepted, which ends the history.
An operator who answers narrowly lets a second identical call happen, and any other merges the calls.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import Literal, Protocol, get_args

import msgspec

from chaos.handlers.events import Event, Kind, Subject
from chaos.handlers.rule_checker import Rules
from chaos.handlers.services import find_receipt
from chaos.handlers.trees import ITEMS, Case, Effect, walk

# An occurrence will never recover if this many attempts in a row have asked no service and no approver.
IDLE_ATTEMPTS_MAX = 10
ATTEMPTS_MAX = 100
ACTIVITIES = ("answered", "killed", "stopping", "approved", "denied", "accepted")
# The words with which Tenure says that a replay may not come to its approval request, and that it keeps a caught error.
WITHHELD = "nobody was asked to approve"
KEPT = "is not tried again, because"
UNEXPLAINED = "the attempt has left its path"  # A kill has kept the explanation from a hold.


class Question(msgspec.Struct):
    """An effect in doubt or an approval request, as Tenure shows it."""

    key: str
    function: str
    shown: str
    hold: str = ""  # the explanation, if the attempt has left its path
    stands_for: str = ""  # the key of the call that a hold is about, and the number of its last try


class Status(msgspec.Struct):
    state: Literal["continues", "succeeded", "failed"]
    attempt: int
    doubts: list[Question] = []
    requests: list[Question] = []
    has_effects_not_done: bool = False
    has_notice: bool = False  # of an effect that was skipped, or called with other arguments
    loop_notices: list[str] = []  # "state" or "prompt", if the occurrence has got such a notice
    error: str = ""  # of the last attempt, or the reason for its deferral


class Occurrence(Protocol):
    """An occurrence, which fails after `Case.attempts_max` attempts."""

    events: list[Event]

    def advance(self) -> Status:
        """Run at least one attempt."""

    def settle(self, key: str, receipt: str | None) -> None: ...

    def accept(self, key: str, new_path: bool) -> None: ...

    def allow(self, key: str) -> None:
        """Let a held identical call happen."""

    def decide(self, key: str, approved: bool) -> None: ...

    def evict(self) -> bool:
        """Evict all steps and the journal, and return whether that has removed anything."""

    def retry(self, loss: int | None) -> Kind | None:
        """Retry after one of `Case.losses`, and return what has happened to the steps."""


def attend(case: Case, occurrence: Occurrence, until: int) -> list[Event] | None:
    """Return the history of the occurrence, or None if it continues after attempt ``until``."""
    operator = _Operator(case, occurrence)
    while (ending := operator.respond(status := occurrence.advance())) is None:
        if status.attempt >= until:
            return None
    return sorted([*occurrence.events, ending], key=lambda each: each.attempt)


class _Operator:
    def __init__(self, case: Case, occurrence: Occurrence) -> None:
        self._case = case
        self._occurrence = occurrence
        self._events = occurrence.events
        self._effects = {(each.function, str(each.label)): each for each in walk(case.body) if isinstance(each, Effect)}
        retried = [each.answer for each in self._events if each.kind == "retried"]
        self._losses = iter(case.losses[retried.count("failed") :])
        self._retries_success = case.retries_success and "succeeded" not in retried

    def respond(self, status: Status) -> Event | None:
        """Do what the occurrence needs, or return its last event."""
        attempt = status.attempt
        self._events.extend(Event(attempt, "noticed", answer=each) for each in status.loop_notices)
        if status.state == "succeeded" and not (status.has_effects_not_done and self._retries_success):
            said = {"effects_not_done": status.has_effects_not_done, "notice": status.has_notice}
            return Event(attempt, "succeeded", answer=" ".join(word for word, is_said in said.items() if is_said))
        if self._fails_by_denial(status):
            return Event(attempt, "failed")
        is_withheld = status.state == "failed" and WITHHELD in status.error
        if is_withheld and not any(each.kind == "unstorable" for each in self._since_retry()):
            return Event(attempt, "withheld")
        active = (each.attempt for each in self._events if each.kind in ACTIVITIES)
        if attempt >= min(max(active, default=0) + IDLE_ATTEMPTS_MAX + 2 * (self._case.attempts_max - 1), ATTEMPTS_MAX):
            return Event(attempt, "stuck", answer="named" if KEPT in status.error else "")
        for doubt in status.doubts:
            if self._declines(attempt, doubt):
                self._events.append(Event(attempt, "declined", "inputs", doubt.stands_for, doubt.key, doubt.hold))
                return Event(attempt, "held")
            (self._accept if doubt.hold else self._settle)(attempt, doubt)
        for request in status.requests:
            self._decide(attempt, request)
        if status.state != "continues":
            self._retry(status)
        return None

    def _since_retry(self) -> Iterator[Event]:
        """Yield the events that may explain a failure. The operator retries after a result that was not stored."""
        return itertools.takewhile(lambda each: each.kind != "retried", reversed(self._events))

    def _fails_by_denial(self, status: Status) -> bool:
        """A denial never ends. The handler's own error about it even puts an outer effect in doubt in every attempt."""
        denials = [each for each in self._events if each.attempt == status.attempt and each.answer == "denied"]
        if status.state == "failed":
            return any(each.kind == "ended" for each in denials)
        outer_calls = {each.call for each in denials if each.kind == "saw" and each.function == "outer_effect"}
        return any((each.function, *_read_call(each)) in outer_calls for each in status.doubts)

    def _settle(self, attempt: int, doubt: Question) -> None:
        site, value = _read_call(doubt)
        # An outer effect only makes other calls, which have their own records.
        node = self._effects.get((doubt.function, site.rstrip(ITEMS)))
        # The receipts from before an allowed call belong to the identical calls before it.
        allowed = [at for at, each in enumerate(self._events) if each.kind == "allowed"]
        since = max((at for at in allowed if self._events[at].call == (doubt.function, site, value)), default=0)
        receipt = None if node is None else find_receipt(self._events[since:], node, site, value)
        is_first = not any(each.kind == "settled" for each in self._events)
        if self._case.evicts_held and is_first and self._occurrence.evict():
            self._events.append(Event(attempt, "evicted"))
        self._events.append(Event(attempt, "settled", doubt.function, site, value, receipt or "not done"))
        self._occurrence.settle(doubt.key, receipt)

    def _read_subject(self, hold: Question) -> Subject:
        named: Iterator[Subject] = (
            each for each in get_args(Subject) if re.search(rf"[-/]{each}(-state)?-\d+$", hold.key)
        )
        return next(named, "effect" if self._case.answers_narrowly else "path")

    def _declines(self, attempt: int, hold: Question) -> bool:
        if not hold.hold or self._read_subject(hold) != "inputs" or self._case.excuses_inputs:
            return False
        changed = Rules(self._case, self._events).list_changed(attempt)
        return any(hold.function.startswith(each.function) for each in changed)

    def _accept(self, attempt: int, hold: Question) -> None:
        subject = self._read_subject(hold)
        self._events.append(Event(attempt, "accepted", subject, hold.stands_for, hold.key, hold.hold))
        # A released client cannot make the second call.
        if subject == "merge" and self._case.answers_narrowly and not self._case.released_until:
            self._events.append(Event(attempt, "allowed", hold.function, *_read_call(hold)))
            self._occurrence.allow(hold.key)
        else:
            self._occurrence.accept(hold.key, subject != "effect")

    def _decide(self, attempt: int, request: Question) -> None:
        site, value = _read_call(request)
        node = self._effects[request.function, site.rstrip(ITEMS)]
        amount = node.amount_in(attempt)
        approved = amount not in node.denied
        self._events.append(
            Event(attempt, "approved" if approved else "denied", node.function, site, value, f"${amount}")
        )
        self._occurrence.decide(request.key, approved)

    def _retry(self, status: Status) -> None:
        self._retries_success &= status.state != "succeeded"
        if lost := self._occurrence.retry(next(self._losses, None) if status.state == "failed" else None):
            self._events.append(Event(status.attempt, lost))
        self._events.append(Event(status.attempt, "retried", answer=status.state))


def _read_call(question: Question) -> tuple[str, str]:
    """Return the site and the value from a summary of the arguments, or only the site from a key."""
    fields = dict(re.findall(r"""(site|value)\W{1,3}?["']([\w+-]*)["']""", question.shown))
    return fields.get("site", question.shown.strip('"')), fields.get("value", "")
