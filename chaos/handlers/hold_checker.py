"""Judges a history by its holds, from what the handler, the receivers and the operator have seen.

No run succeeds with an unreached effect or an unkeyed merge until a person has answered, and nobody is
asked the same thing twice. The operator accepts nearly every hold, so the end shows whether it was needed.
checker.py judges the history up to the first hold, and rule_checker.py all of it.
"""

from __future__ import annotations

import string
from collections import Counter
from collections.abc import Iterator

from chaos.handlers import checker
from chaos.handlers.checker import LOSSES, Verdict, identify
from chaos.handlers.events import DOUBTS, ERRORS, Event
from chaos.handlers.on_call import ATTEMPTS_MAX, KEPT, UNEXPLAINED
from chaos.handlers.rule_checker import Rules
from chaos.handlers.trees import ITEMS, Agent, Call, Case, Effect, Fallback, Nested, Tool, walk
from chaos.handlers.undisturbed import is_explained

UNREACHED = "it succeeded while an earlier effect was unreached"
UNCALLED = "it succeeded without calling an approved effect"
MERGED = "it succeeded after merging two effects without a key"
ASKED_TWICE = "a person was asked the same thing twice"
UNKNOWN_CHANGES = "has its result from elsewhere"  # Tenure's words

CHOICES = {"condition": "a changed condition", "return": "an early return", "race": "a race with another winner"}
# Only after these or a lookup can a hold of the path be about something that an accepted path has not covered.
NEWS = ("answered", "killed", "settled", "approved", "denied", *LOSSES)


def judge(case: Case, events: list[Event]) -> Verdict:
    return _Checker(case, events).judge()


class _Checker:
    def __init__(self, case: Case, events: list[Event]) -> None:
        self._case = case
        self._events = events
        self._last = events[-1]
        self._has_succeeded = self._last.kind == "succeeded"
        self._holds = self._select("accepted", "declined")
        self._path_holds = [each for each in self._holds if each.function in ("path", "effect")]
        self._rules = Rules(case, events)

    def _select(self, *kinds: str, attempt: int | None = None) -> list[Event]:
        return [each for each in self._events if each.kind in kinds and attempt in (None, each.attempt)]

    def judge(self) -> Verdict:
        if self._is_asked_twice():
            return Verdict("violation", ASKED_TWICE)
        if hold := self._find_hold_of_settled_tool():
            return self._blame(Verdict("violation", ASKED_TWICE), hold.attempt)
        if self._has_succeeded and (problem := self._check_success()):
            return Verdict("violation", problem)
        if verdict := checker.check_invariants(self._case, self._events):
            return verdict
        if breach := self._rules.find_breach():
            return self._blame(
                Verdict("wrong success" if self._has_succeeded else "violation", breach.reason), *breach.attempts
            )
        if attempts := self._list_repeated_decisions():
            return self._blame(Verdict("violation", ASKED_TWICE), attempts[0])
        verdict = self._judge_hold(self._holds[0]) if self._holds else self._judge_unaided()
        if verdict.is_finding and self._holds and self._rules.list_fallbacks():
            return Verdict("limit", "held after a flagged fallback that looked like the next item of a batch")
        return verdict

    def _blame(self, verdict: Verdict, *attempts: int) -> Verdict:
        """If the client has changed midway, tell apart what these attempts have done on the released one."""
        released = range(self._case.released_after + 1, self._case.released_until + 1)
        is_released = len(released) < ATTEMPTS_MAX and any(each in released for each in attempts)
        return Verdict("the release's", ": ".join(verdict)) if is_released else verdict

    # ---- the guarantee ---------------------------------------------------------------------------------------------

    def _check_success(self) -> str:
        reached = set(map(identify, self._list_reached(self._last.attempt)))
        answered = max((each.attempt for each in self._path_holds), default=0)
        unreached = {
            each.kind
            for each in self._select("received", "approved")
            if each.attempt > answered and identify(each) not in reached and not self._was_denied_since(each)
        }
        if unreached:
            return UNREACHED if "received" in unreached else UNCALLED
        # A lookup cannot tell an allowed call from the first.
        allowed = [each for each in self._select("allowed") if "lookup" not in each.function]
        may_merge = len(self._holds) > len(allowed)
        return MERGED if not may_merge and self._has_merged(self._last.attempt) else ""

    def _was_denied_since(self, event: Event) -> bool:
        denials = (each for each in self._select("denied") if each.attempt > event.attempt)
        return event.kind == "approved" and identify(event) in map(identify, denials)

    def _list_reached(self, attempt: int) -> Iterator[Event]:
        """Yield the calls of an attempt, and those that have led to each outer outcome that it got from a record."""
        yield from self._select("called", attempt=attempt)
        computed = (each for each in self._select("computed") if each.attempt <= attempt)
        origins = {(each.call, each.answer): each.attempt for each in computed}
        for outer in self._select("saw", attempt=attempt):
            origin = origins.get((outer.call, outer.answer.removeprefix("told-")), attempt)
            if origin < attempt:
                yield from (each for each in self._list_reached(origin) if self._is_inside(each.site, outer.site))

    def _is_inside(self, site: str, outer_site: str) -> bool:
        nodes = (each for each in walk(self._case.body) if isinstance(each, Nested | Agent))
        inner = walk(each for each in nodes if str(each.label) == outer_site.rstrip(ITEMS))
        has_label = any(isinstance(each, Call) and str(each.label) == site.rstrip(ITEMS) for each in inner)
        return has_label and site.lstrip(string.digits).startswith(outer_site.lstrip(string.digits))

    def _has_merged(self, attempt: int) -> bool:
        """Return whether the handler got one receipt for two calls without a key. A repeated loop replays its tools."""
        tools = {str(each.call.label) for each in walk(self._case.body) if isinstance(each, Tool)}
        unkeyed = (each for each in self._select("received") if "keyed" not in each.function)
        seen = Counter((each.call, each.answer) for each in self._select("saw", attempt=attempt))
        return any(seen[each.call, each.answer] > 1 for each in unkeyed if each.site.rstrip(ITEMS) not in tools)

    def _is_asked_twice(self) -> bool:
        accepted = self._select("accepted")
        pairs = ((first, second) for at, second in enumerate(accepted) for first in accepted[:at])
        return any(self._repeats(*each) for each in pairs)

    def _list_repeated_decisions(self) -> list[int]:
        """Return the attempts that have asked an approver again. A release cannot find every newer decision."""
        decisions = self._select("approved", "denied")
        subjects = [(each.call, each.answer) for each in decisions]
        return [each.attempt for at, each in enumerate(decisions) if subjects[at] in subjects[:at]]

    def _find_hold_of_settled_tool(self) -> Event | None:
        """Return a hold for unknown changes that no lookup explains. Settling the tool has accepted their loss."""
        if any("lookup" in each.function for each in self._select("received")):
            return None
        return next((each for each in self._holds if UNKNOWN_CHANGES in each.answer), None)

    def _repeats(self, first: Event, second: Event) -> bool:
        if KEPT in second.answer:  # An answer to this question allows one more try, which may fail again.
            answers = (each for each in self._select("answered") if first.attempt < each.attempt <= second.attempt)
            return KEPT in first.answer and not any(each.answer.startswith(ERRORS) for each in answers)
        is_about_same_call = first.site == second.site
        # A handler that changes its path again may have retried that call, or may have dropped the new work.
        is_about_same_path = is_about_same_call and not self._find_change(second.attempt, since=first.attempt)
        match first.function, second.function:
            case "effect", "effect":  # "New work" answers only for the held effect.
                # The journal keeps the answer once that effect has been tried.
                is_evicted = any(first.attempt < each.attempt < second.attempt for each in self._select("evicted"))
                return first.value == second.value and is_about_same_path and not is_evicted
            case "effect", "path":  # Before the return, the question is about changed arguments.
                return is_about_same_path and Event(second.attempt, "ended") in self._events
            case "path", "path" | "effect":
                # An accepted path clears only the attempts before the held one, so that one's work counts as news.
                between = (each for each in self._events[: self._events.index(second)] if each.attempt >= first.attempt)
                has_news = any(each.kind in NEWS or "lookup" in each.function for each in between)
                return first.attempt < second.attempt and (is_about_same_path or not has_news)
            case "inputs", "inputs":
                return is_about_same_call and first.answer == second.answer
            case _:
                return first.function == second.function and is_about_same_call

    # ---- what the guarantee costs, and what it leaves open ---------------------------------------------------------

    def _find_change(self, attempt: int, since: int = 1) -> str:
        """Return what has changed outside the record up to an attempt."""
        has_shrunk = any(since <= each.attempt <= attempt for each in self._select("shrunk"))
        change = self._find_other_choice(attempt, since) or ("a shrunken list" if has_shrunk else "")
        return change or ("a changed input" if self._rules.has_changed_input(attempt, since) else "")

    def _find_other_choice(self, attempt: int, since: int = 1) -> str:
        """Return a change that may lead to a second path. A shrunken list only omits a part of the first."""
        firsts: dict[str, str] = {}
        for each in self._select("chose"):
            if since <= each.attempt <= attempt and firsts.setdefault(each.site, each.answer) != each.answer:
                return CHOICES[each.function]
        return "" if self._case.has_waits else "an expired wait"

    def _judge_unaided(self) -> Verdict:
        verdict = checker.judge(self._case, self._events)
        if verdict.kind == "right" and any(
            checker.encloses_approval(self._case, each) for each in self._select("settled")
        ):
            return Verdict("precaution", "an effect around an approval was in doubt")
        if verdict.kind not in ("violation", "limit"):
            return verdict
        if not self._has_succeeded:
            choice = self._find_other_choice(self._last.attempt)
            return Verdict("limit", f"failed on a second path after {choice}") if choice else verdict
        if verdict.kind == "violation":
            return verdict
        noticed = (each.attempt for each in self._select("noticed"))
        return self._blame(Verdict("wrong success", verdict.reason), *noticed, self._last.attempt)

    def _judge_hold(self, hold: Event) -> Verdict:
        """Judge the first hold by what had happened until then, and by the end to which accepting it has led."""
        before = [*self._events[: self._events.index(hold)], Event(hold.attempt, "held")]
        verdict = checker.judge(self._case, before)
        if verdict.kind == "needless hold" and (by_rule := self._judge_caught_error(hold, before)):
            return by_rule
        cause = self._find_cause(hold)
        if not cause:
            return verdict
        if verdict.kind == "violation":
            choice = self._find_other_choice(hold.attempt)
            return Verdict("limit", f"held only on a second path after {choice}") if choice else verdict
        is_unchanged = self._has_succeeded and not self._select("allowed")
        if is_unchanged and is_explained(self._case, self._events, self._select("received"), exactly=True):
            return Verdict("precaution", f"held after {cause}")
        return Verdict("right", f"held after {cause}")

    def _judge_caught_error(self, hold: Event, before: list[Event]) -> Verdict | None:
        """Judge the holds with which Tenure asks about a fallback."""
        kinds = {each.kind for each in before}
        if "retried" in kinds and (KEPT in hold.answer or hold.answer == UNEXPLAINED):
            is_needed = any(each.answer == "batch" for each in self._select("ended", attempt=hold.attempt))
            return Verdict("right" if is_needed else "precaution", "held after a retry by command has failed again")
        fallbacks = walk(node for each in walk(self._case.body) if isinstance(each, Fallback) for node in each.other)
        labels = {str(each.label) for each in fallbacks if isinstance(each, Effect)}
        killed = {each.attempt for each in before if each.kind == "killed"}
        is_cut_off = any(each.attempt in killed and each.site.rstrip(ITEMS) in labels for each in before)
        if is_cut_off and "has left undone" in hold.answer:
            return Verdict("precaution", "held for an undone fallback of a killed attempt")
        # An effect that is stopped raises the error of the unknown outcome, so that error counts as uncaught.
        origins = {each.answer: each.call for each in before if each.kind == "answered"}
        timeouts = (each for each in before if each.kind == "saw" and each.answer.startswith(DOUBTS))
        stopped = (each for each in timeouts if origins.get(each.answer, each.call) != each.call)
        sites = {site.rstrip(ITEMS) for each in stopped for site in (each.site, origins[each.answer][1])}
        if sites & labels and "has left undone" in hold.answer:
            return Verdict("precaution", "held for an undone fallback after an unknown outcome")
        return None

    def _find_cause(self, hold: Event) -> str:
        if hold.function == "merge":
            calls = Counter(each.call for each in self._list_reached(hold.attempt))
            unkeyed = {each.function for each in walk(self._case.body) if isinstance(each, Effect) and not each.keyed}
            is_repeated = any(count > 1 and call[0] in {*unkeyed, "outer_effect"} for call, count in calls.items())
            return "a repeated effect without a key" if is_repeated else ""
        if hold.function == "state" and self._rules.has_tallied(hold.attempt):
            return "a lost change"
        return self._find_change(hold.attempt)
