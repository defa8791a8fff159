"""Judges the history of one occurrence by the property of replay.

However an occurrence ends, the receivers got nothing beyond what an undisturbed run with the same answers would send.
If it succeeds, they got all of that. It needs a person only if an outcome is really unknown, or if its record, its code
or its inputs changed.
"""

from __future__ import annotations

import functools
import itertools
import string
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from typing import Literal, NamedTuple

from msgspec.structs import replace

from chaos.handlers.events import DOUBTS, ERRORS, Event
from chaos.handlers.trees import (
    APPROVAL_ABOVE,
    ITEMS,
    Agent,
    Block,
    Call,
    Case,
    Each,
    Effect,
    Nested,
    Race,
    Retry,
    Tool,
    Turn,
    walk,
)
from chaos.handlers.undisturbed import is_explained

LOSSES = ("evicted", "dropped", "unstorable")

MIXED = "a keyed step got the result of another customer"
HIDDEN = "a stored step hid the answer to a doubt"


class Verdict(NamedTuple):
    kind: Literal[
        "right", "limit", "precaution", "the release's", "needless hold", "no recovery", "wrong success", "violation"
    ]
    reason: str

    @property
    def is_finding(self) -> bool:
        return self.kind in ("needless hold", "no recovery", "wrong success", "violation")


def judge(case: Case, events: list[Event]) -> Verdict:
    events = list(_name_doubts_of_tools(case, events))
    verdict = _Checker(case, events).judge()
    stale = _list_stale_turns(case, events)
    if verdict.is_finding and stale and not _Checker(case, [*stale, *events]).judge().is_finding:
        return Verdict("limit", "a stored turn has followed a tool that had to run again")
    return verdict


def check_invariants(case: Case, events: list[Event]) -> Verdict | None:
    """Check what must be true on any path."""
    return _Checker(case, events).check_invariants()


def identify(event: Event) -> tuple[str, ...]:
    return event.call[:2] if "keyed" in event.function else event.call


def encloses_approval(case: Case, event: Event) -> bool:
    """Return whether an approval can interrupt this effect. Tenure then asks once what it has done so far."""
    outer = (
        each for each in walk(case.body) if isinstance(each, Nested) and str(each.label) == event.site.rstrip(ITEMS)
    )
    return any(isinstance(each, Effect) and each.amounts for each in walk(outer))


def _waits_after_write(case: Case) -> bool:
    """Return whether a tool can be interrupted after a change on which a parallel tool builds."""
    parallel = (each for each in walk(case.body) if isinstance(each, Turn) and len(each.tools) > 1)
    tools = (tool for turn in parallel for tool in turn.tools)
    return any(each.writes_before or getattr(each.call, "shares_state", False) for each in tools)


def _list_stale_turns(case: Case, events: list[Event]) -> list[Event]:
    """Return the turns that were replayed for another conversation after a loss, as if the model had answered so."""
    asked = {(each.call, each.answer) for each in events if each.kind == "answered"}
    after_loss = itertools.dropwhile(lambda each: each.kind not in (*LOSSES, "overlapped"), events)
    concerned = events if _waits_after_write(case) else after_loss
    turns = (each for each in concerned if each.kind == "saw" and each.function == Turn.function)
    stale = (each for each in turns if each.answer.startswith("ok") and (each.call, each.answer) not in asked)
    return [replace(each, kind="answered") for each in stale]


def _name_doubts_of_tools(case: Case, events: list[Event]) -> Iterator[Event]:
    """Replace the error with which a loop stops at a doubt by its cause, which is unique."""
    tools = {str(each.call.label) for each in walk(case.body) if isinstance(each, Tool)}
    answers: dict[object, str] = {}
    for event in events:
        if event.kind == "answered" and event.site.rstrip(ITEMS) in tools:
            answers[event.call] = event.answer
        cause = answers.get(event.call, "")
        is_doubt = event.answer == "other" and cause.startswith(DOUBTS)
        yield replace(event, answer=cause) if is_doubt else event


class _Checker:
    def __init__(self, case: Case, events: list[Event]) -> None:
        self._case = case
        self._events = events
        self._last = events[-1]
        self._received = self._select("received")
        self._effects = {(each.function, str(each.label)): each for each in walk(case.body) if isinstance(each, Effect)}
        self._notices = {each.answer for each in self._select("noticed")}
        # An operator who settles an effect as completed accepts the loss of its changes. A lookup cannot.
        is_named = "state" in self._notices
        self._accepted_losses = {
            each.site for each in self._select("settled") if is_named and each.answer != "not done"
        }
        looked_up = {each.site for each in self._received if is_named and self._find_node(each).has_lookup}
        self._unrestored = self._accepted_losses | looked_up
        self._is_explained = functools.partial(is_explained, case, events, unrestored=self._unrestored)

    def _select(self, *kinds: str) -> list[Event]:
        return [each for each in self._events if each.kind in kinds]

    def _find_node(self, event: Event) -> Effect:
        return self._effects[event.function, event.site.rstrip(ITEMS)]

    def _amount_of(self, event: Event) -> int:
        return self._find_node(event).amount_in(event.attempt)

    def check_invariants(self) -> Verdict | None:
        arrivals = Counter(map(identify, self._received)) - Counter(map(identify, self._select("allowed")))
        if any(count > 1 for count in arrivals.values()):
            return Verdict("violation", "an effect arrived twice")
        if problem := self._check_approvals():
            return Verdict("violation", problem)
        if self._last.kind == "stuck" and self._last.answer == "named":
            return Verdict("limit", "it keeps deferring for a caught error, named")
        if self._last.kind == "stuck":
            return Verdict("no recovery", "it keeps failing after the last fault")
        return None

    def judge(self) -> Verdict:
        if verdict := self.check_invariants() or self._check_turns() or self._check_customers():
            return verdict
        has_succeeded = self._last.kind == "succeeded"
        if not self._is_explained(self._received, exactly=has_succeeded):
            return self._judge_difference()
        if has_succeeded and self._has_hidden_an_answer():
            return Verdict("violation", HIDDEN)
        may_lack_more = self._unrestored != self._accepted_losses
        if may_lack_more and not self._is_explained(
            self._received, exactly=has_succeeded, unrestored=self._accepted_losses
        ):
            return Verdict("limit", "the changes of a looked-up tool are missing, named")
        if not all(map(self._was_unknown, self._select("settled"))):
            return Verdict("needless hold", "an effect with a known outcome was in doubt")
        if self._last.kind == "withheld" and not self._has_unknown_changes():
            return Verdict("needless hold", "nobody was asked, although every result was stored")
        return self._judge_hold() if self._last.kind == "held" else Verdict("right", self._last.kind)

    def _judge_difference(self) -> Verdict:
        is_silent = self._last.kind == "succeeded" and "notice" not in self._last.answer
        how = "in silence" if is_silent else "named" if self._last.kind == "succeeded" else self._last.kind
        if cause := self._find_limit():
            return Verdict("violation" if is_silent else "limit", f"a second path after {cause}, {how}")
        what = "an effect is missing" if self._is_explained(self._received) else "no undisturbed run sends this"
        return Verdict("violation", ", ".join(filter(None, [what, self._find_change(), how])))

    def _judge_hold(self) -> Verdict:
        if self._select(*LOSSES) or self._has_other_amount():
            return Verdict("right", f"held {self._find_change()}")
        if cause := self._find_limit():
            return Verdict("limit", f"held before a second path after {cause}")
        if self._has_unknown_changes():
            return Verdict("limit", "held for the unknown changes of a tool")
        if self._has_denied_a_changed_try():
            return Verdict("precaution", "held for a killed try whose changed amount was then denied")
        return Verdict("needless hold", f"held {self._find_change() or 'although nothing has changed'}")

    def _find_change(self) -> str:
        if self._select(*LOSSES):
            return "after a lost step"
        if self._has_other_amount():
            return "after a decided amount has changed"
        return "after the list has shrunk" if self._select("shrunk") else ""

    def _has_denied_a_changed_try(self) -> bool:
        """Return whether a kill may have cut short a try with another amount, which no later call can look up."""
        return any(
            kill.attempt < denial.attempt and self._find_node(denial).amount_in(kill.attempt) != self._amount_of(denial)
            for denial in self._select("denied")
            for kill in self._select("killed")
        )

    def _has_other_amount(self) -> bool:
        decisions = self._select("approved", "denied")
        return any(self._amount_of(each) != self._find_node(each).amount_in(self._last.attempt) for each in decisions)

    def _check_approvals(self) -> str:
        approved: set[object] = set()
        denied: set[object] = set()
        for event in self._select("approved", "denied", "received"):
            call = (event.call, self._amount_of(event))
            if event.kind == "approved":
                approved.add(call)
            elif event.kind == "denied":
                denied.add(identify(event))
            elif call not in approved and self._amount_of(event) > APPROVAL_ABOVE:
                return "an effect arrived without its approval"
            elif call not in approved and identify(event) in denied:
                return "a rejected effect arrived with other arguments"
        decided = {identify(each): each.kind for each in self._select("approved", "denied", "received")}
        is_plain = self._last.kind == "succeeded" and "effects_not_done" not in self._last.answer
        unsent = {key for key, kind in decided.items() if kind == "approved"} - set(map(identify, self._received))
        return "a plain success lacks an approved effect" if is_plain and unsent else ""

    def _was_unknown(self, settled: Event) -> bool:
        # Tenure cannot know what else the function of an outer effect has done before it raised.
        unclear = ERRORS if settled.function == "outer_effect" else DOUBTS
        earlier = self._events[: self._events.index(settled)]
        if any(each.kind == "killed" for each in earlier):
            return True
        is_first = not any(each.kind == "settled" and each.call == settled.call for each in earlier)
        if is_first and encloses_approval(self._case, settled):
            return True
        races = (each for each in walk(self._case.body) if isinstance(each, Race) and each.cancels)
        cancellable = {str(call.label) for each in races for call in each.calls if isinstance(call, Call)}
        if settled.site.rstrip(ITEMS) in cancellable and any(each.answer == "no" for each in earlier):
            return True
        return any(each.call[:2] == settled.call[:2] and each.answer.startswith(unclear) for each in earlier)

    def _check_customers(self) -> Verdict | None:
        fetched = [each for each in self._select("answered", "saw") if each.function.startswith("fetch")]
        owners = {each.answer: each.site for each in fetched if each.kind == "answered"}
        if all(owners.get(each.answer, each.site) == each.site for each in fetched):
            return None
        return Verdict("violation", MIXED)

    def _has_hidden_an_answer(self) -> bool:
        """Return whether a success rests on the error of a settled effect, although nothing did when it was settled."""
        for settled in self._select("settled"):
            tries = (each for each in self._select("answered") if identify(each) == identify(settled))
            doubts = {
                each.answer for each in tries if each.attempt == settled.attempt and each.answer.startswith(DOUBTS)
            }
            before = [each for each in self._received if each.attempt <= settled.attempt]
            is_replayed = any(each.answer in doubts and each.attempt > settled.attempt for each in self._select("saw"))
            if not doubts or is_replayed or self._is_explained(self._received, exactly=True, without=doubts):
                continue
            if self._is_explained(before, without=doubts):
                return True
        return False

    # ---- agent loops -----------------------------------------------------------------------------------------------

    def _has_unknown_changes(self) -> bool:
        """Return whether a tool was settled or ran in a thread, or its count may include that of an unfinished one."""
        is_entangled = _waits_after_write(self._case) and "state" in self._notices
        return bool(self._unrestored or self._select("overlapped") or is_entangled)

    def _check_turns(self) -> Verdict | None:
        """Find a loop with the turn of another item. Keys would hide that from the search, once a list has shrunk."""
        turns = [each for each in self._select("answered", "saw") if each.function == Turn.function]
        origins = {each.answer: each for each in turns if each.kind == "answered"}
        taken = next((each for each in turns if origins.get(each.answer, each).site != each.site), None)
        if taken is None:
            return None
        earlier = self._events[: self._events.index(taken)]
        owner = self._find_agent(origins[taken.answer].site)
        is_finished = any(each.kind == "finished" and each.site == owner for each in earlier)
        if is_finished or "prompt" not in self._notices:
            return Verdict("violation", "a loop got the turn of another")
        return Verdict("limit", "an unfinished loop continued with another prompt, named")

    def _find_agent(self, turn_site: str) -> str:
        agents = (each for each in walk(self._case.body) if isinstance(each, Agent))
        label = next(each.label for each in agents for turn in each.turns if str(turn.label) == turn_site.rstrip(ITEMS))
        return f"{label}{turn_site.lstrip(string.digits)}"

    # ---- the limit: a caught error that has to be tried again ------------------------------------------------------

    def _find_limit(self) -> str:
        """Return why an error was rightly tried again, if effects that were right until then had depended on it."""
        retried: dict[str, str] = {}
        permitted: dict[Event, str] = {}
        for attempt in range(1, self._last.attempt + 1):
            events = [each for each in self._events if each.attempt == attempt]
            answers = {each.answer for each in events if each.kind == "saw"}
            sites = {each.site for each in events if each.kind in ("saw", "received", "shrunk")}
            gone = {
                error.answer: why
                for error, why in permitted.items()
                if error.site in sites and error.answer not in answers
            }
            if new := [why for answer, why in gone.items() if answer not in retried]:
                retried |= gone
                before = [each for each in self._received if each.attempt < attempt]
                later_tries = set(self._list_later_tries(attempt, retried))
                sites = {each.site for each in permitted if each.answer in gone}
                earlier = {each.answer for each in self._select("saw") if each.site in sites and each.attempt < attempt}
                replaced = {each for each in earlier - answers if each.startswith(ERRORS)}
                void = {*retried, *replaced, *self._list_outdated(attempt), *later_tries, *self._list_unseen_errors()}
                still_seen = {each.answer for each in self._select("saw") if each.attempt == self._last.attempt}
                has_left_a_try = any(each.answer in later_tries - still_seen for each in before)
                if has_left_a_try or not self._is_explained(before, without=void):
                    return new[0] if self._is_explained(before) else ""
                if self._has_decided_a_rank(sites, before):
                    return f"{new[0]}, which changed the order"
            permitted |= self._permit_retries(events)
        return ""

    def _list_unseen_errors(self) -> set[str]:
        """Return the errors that a kill has kept from the handler. No effect can have depended on them."""
        answered = {each.answer for each in self._select("answered") if each.answer.startswith(ERRORS)}
        return answered - {each.answer for each in self._select("saw")}

    def _has_decided_a_rank(self, sites: set[str], received: list[Event]) -> bool:
        """Return whether an effect has used the rank of a task that failed at these sites. A new try ends later."""

        def list_items(block: Block, among: Iterable[str]) -> tuple[str, ...]:
            labels = {str(each.label) for each in walk(block) if isinstance(each, Call)}
            return tuple(site.lstrip(string.digits) for site in among if site.rstrip(ITEMS) in labels)

        ranked = [each.site for each in received if each.value]
        loops = (each for each in walk(self._case.body) if isinstance(each, Each))
        return any(
            item.startswith(list_items(each.other, ranked)) for each in loops for item in list_items(each.body, sites)
        )

    def _list_outdated(self, attempt: int) -> Iterator[str]:
        """Yield the earlier answers inside an outer call that has had other arguments since. That is another call."""
        earlier = [each for each in self._select("saw") if each.attempt < attempt]
        calls = {each.call for each in earlier}
        sites = {each.site for each in earlier}
        changed = {each.site for each in self._select("saw") if each.call not in calls and each.site in sites}
        steps = (each for each in earlier if each.function in ("ask", "sample", "model", "fetch", "fetch_method"))
        yield from (each.answer for each in steps if self._is_inside(each.site, changed))

    def _is_inside(self, site: str, outer_sites: Iterable[str]) -> bool:
        labels = {
            each.rstrip(ITEMS)
            for each in outer_sites
            if site.lstrip(string.digits).startswith(each.lstrip(string.digits))
        }
        outer = tuple(each for each in walk(self._case.body) if isinstance(each, Nested) and str(each.label) in labels)
        return any(isinstance(each, Call) and str(each.label) == site.rstrip(ITEMS) for each in walk(outer))

    def _list_later_tries(self, attempt: int, retried: Container[str]) -> Iterator[str]:
        """Yield the answers that a retry loop got after a retried error, if it no longer comes to those tries."""
        earlier = [each for each in self._select("saw") if each.attempt < attempt]
        still_seen = {(each.site, each.answer) for each in self._select("saw") if each.attempt == attempt}
        for node in walk(self._case.body):
            if isinstance(node, Retry):
                labels = {str(each.label) for each in walk(node.body) if isinstance(each, Call)}
                inside = (each for each in earlier if each.site.rstrip(ITEMS) in labels)
                for _, events in itertools.groupby(inside, lambda each: each.attempt):
                    later = itertools.dropwhile(lambda each: each.answer not in retried, events)
                    yield from (each.answer for each in later if (each.site, each.answer) not in still_seen)

    def _permit_retries(self, events: list[Event]) -> dict[Event, str]:
        """Return the errors that may be tried again after the attempt with these events, each with the reason."""
        if not events:
            return {}
        errors = [
            each for each in self._select("saw") if each.answer.startswith(ERRORS) and each.attempt <= events[0].attempt
        ]
        if any(each.kind == "retried" and each.answer == "succeeded" for each in events):
            return dict.fromkeys(errors, "the retry of a success")
        ending = next((each.answer for each in events if each.kind == "ended"), "")
        fresh = {each.answer for each in events if each.kind == "answered"}
        settled = {each.call[:2] for each in events if each.kind == "settled"}
        outer = [site for function, site in settled if function == "outer_effect"]
        doubted = {each.answer for each in errors if each.call[:2] in settled or self._is_inside(each.site, outer)}
        has_progressed = any(each.kind == "received" for each in events)
        fallbacks = {each.answer: each.value for each in events if each.kind == "fell_back"}
        permitted: dict[Event, str] = {}
        for error in errors:
            if error.answer in doubted:
                permitted[error] = "a settled doubt"
            elif error.answer.startswith(DOUBTS) and "lookup" in error.function:
                permitted[error] = "an unknown outcome"
            elif error.answer == ending:
                permitted[error] = "the error that ended an attempt"
            elif ending in ("own", "batch", "denied") and not has_progressed and error.answer not in fresh:
                if error.answer not in fallbacks:
                    permitted[error] = "a replay without progress"
                elif fallbacks[error.answer] == "step" and self._looks_like_an_item(error, events):
                    permitted[error] = "a step as the fallback of an apparent item of a batch"
        return permitted

    def _looks_like_an_item(self, error: Event, events: list[Event]) -> bool:
        """Return whether the line of a failed call has called its function for something else too."""
        others = {each.site for each in events if each.function == error.function} - {error.site}
        return any(self._case.shares_lines or each.rstrip(ITEMS) == error.site.rstrip(ITEMS) for each in others)
