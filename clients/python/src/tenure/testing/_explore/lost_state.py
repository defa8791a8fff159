"""Finds effects whose content depends on a variable that a replay does not fill again (memory.py).

Other scenarios keep the test's variables across a crash, because those may be its fakes. Here the suspects start anew
after a crash or an approval, as they would in another process. The day stays the same, so that texts can be compared.

memory.py finds the suspects. A *reference* is an undisturbed run, whose effects a scenario is compared with.
"""

from __future__ import annotations

import functools
import operator
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from tenure._inspection.changes.omissions import ACCEPTING
from tenure.testing._explore.checker import list_fields
from tenure.testing._explore.memory import Suspect
from tenure.testing._explore.occurrence import Trial
from tenure.testing._explore.scenario import Finding, Plan, Scenario, WorldEvent
from tenure.testing._explore.variables import Snapshot

PLANS_MAX = 50
# A difference must show this often, and in none of this many pairs of undisturbed runs. That rules out chance.
REPEATS = 6
CONFIRMING_PAIRS = 12
REMEDY = (
    "A replayed call does not run, so return that data, or keep it in the dependencies of an agent loop. "
    "If the variable stands for durable storage, pass its dict, list or set in state=."
)

# An effect's name, the path of a field, and its value. Without a value, it stands for the presence of the field.
Fact = tuple[str, str, str | None]


class _Sent(NamedTuple):
    """A real-world effect as it was at the end of its attempt. Its value may contain a suspect."""

    text: str
    facts: list[Fact]


class _Outcome(NamedTuple):
    scenario: Scenario
    sent: dict[WorldEvent, _Sent]

    def count_facts(self) -> Counter[Fact]:
        return Counter(fact for each in self.sent.values() for fact in each.facts)


def explain(suspects: Sequence[Suspect]) -> str:
    return f"{', and '.join(sorted(set(map(str, suspects))))}. {REMEDY}"


def choose_plans(scenarios: Sequence[Scenario]) -> list[Plan]:
    """Return an even sample of the plans whose only fault is a crash after a step or an effect.

    A crash inside a call is left out. The repeated call would get a scripted fake's next answer, and so differ anyway.
    """
    interrupted_once = [each.plan for each in scenarios if len(each.plan) == 1]
    crashes = [point for (point,) in interrupted_once if point.fault == "crash"]
    plans = [(point,) for point in crashes if point.spot in ("after step", "after effect")]
    stride = len(plans) // PLANS_MAX + 1
    # The empty plan has no crash, but an approval also starts a new process.
    return [(), *plans[::stride]]


class LostState:
    def __init__(
        self, suspects: Sequence[Suspect], play: Callable[[Plan, Trial], Scenario], may_repeat: Collection[str]
    ) -> None:
        self._suspects = suspects
        self._play_scenario = play
        self._may_repeat = may_repeat
        self._references: list[_Outcome] = []

    def find(self, plans: Sequence[Plan]) -> tuple[Scenario, Finding] | None:
        """Return the first scenario that lacks something that every undisturbed run sends, or is held for state."""
        self._add_references(pairs=1)
        for plan in plans:
            outcome = self._play(plan)
            for finding in outcome.scenario.findings.values():
                if ACCEPTING in finding.summary:  # A shared object lacks its change only in a new process.
                    return outcome.scenario, finding
            if not self._list_missing(outcome):
                continue
            # Rule out chance: the same data must be missing in every repeat, and present in every reference.
            self._add_references(CONFIRMING_PAIRS)
            outcomes = [self._play(plan) for _ in range(REPEATS)]
            missing = set.intersection(*map(self._list_missing, outcomes))
            if missing:
                return outcomes[0].scenario, self._describe(outcomes[0], missing)
        return None

    def _add_references(self, pairs: int) -> None:
        """Play undisturbed runs until there are this many pairs of them."""
        while len(self._references) < 2 * pairs:
            first = self._play((), is_undisturbed=True)
            # The second run is interrupted at its first point, before any work. It differs from the first run only in
            # fields that depend on the attempt, which are then not expected.
            interrupt_at_start = tuple(first.scenario.further[:1])
            self._references += [first, self._play(interrupt_at_start, is_undisturbed=True)]

    def _list_missing(self, outcome: _Outcome) -> set[Fact]:
        """Return the facts that every reference has more often than this outcome."""
        # A stopped occurrence rightly lacks effects. A hold may only be due to the short wait `search.HURRIED_S`.
        if outcome.scenario.ending in ("stopped", "held"):
            return set()
        counts = [each.count_facts() for each in self._references]
        lowest_counts = functools.reduce(operator.and_, counts)  # `&` of two counters keeps each lower count
        return set(lowest_counts - outcome.count_facts())

    def _describe(self, outcome: _Outcome, missing: set[Fact]) -> Finding:
        """Return the finding for one lost effect. Edit the story to show the effects that were sent in its place."""
        reference = self._references[0].sent
        arrived = [each.facts for each in outcome.sent.values()]
        with_missing_fact = [event for event, sent in reference.items() if missing.intersection(sent.facts)]
        not_arrived = [event for event in with_missing_fact if reference[event].facts not in arrived]
        lost = not_arrived[0] if not_arrived else with_missing_fact[0]
        summary = f"{reference[lost].text} never happened, because a replay has lost data."
        _show_sent_in_story(outcome, lost.source)
        return Finding("never", lost.source, summary, hint=explain(self._suspects))

    def _play(self, plan: Plan, *, is_undisturbed: bool = False) -> _Outcome:
        """Play a scenario in which each new process gets the suspects as they were when the first one started."""
        sent: dict[WorldEvent, _Sent] = {}
        at_start: list[Snapshot] = []

        def start_process(scenario: Scenario) -> None:
            self._collect(scenario, sent)
            if not at_start:  # This is the first process. Take the snapshots only now, after the test's setup has run.
                at_start.extend(Snapshot(each.variable.read()) for each in self._suspects)
            self._restore(at_start)

        self._restore([each.initial for each in self._suspects])
        scenario = self._play_scenario(plan, Trial(start_process, is_approved=is_undisturbed))
        self._collect(scenario, sent)
        return _Outcome(scenario, sent)

    def _restore(self, snapshots: list[Snapshot]) -> None:
        # Two variables may share data. Restore in reverse order, so that the earliest snapshot of that data wins.
        for suspect, snapshot in reversed(list(zip(self._suspects, snapshots, strict=True))):
            suspect.variable.restore(snapshot)

    def _collect(self, scenario: Scenario, sent: dict[WorldEvent, _Sent]) -> None:
        """Add the new real-world effects to ``sent``, before a reset of the suspects can change their values."""
        for name, events in scenario.events.items():
            if name in self._may_repeat:
                continue
            for event in events:
                facts = _list_facts(name, event)
                sent.setdefault(event, _Sent(str(event), facts))


def _show_sent_in_story(outcome: _Outcome, source: str) -> None:
    """Make the story's lines about one real-world effect essential, and give them the values that were sent."""
    story = outcome.scenario.story
    for at, line in enumerate(story):
        if isinstance(line.text, WorldEvent) and line.text.source == source:
            story[at] = line._replace(text=f"{outcome.sent[line.text].text} happens.", essential=True)


def _list_facts(name: str, event: WorldEvent) -> list[Fact]:
    facts: list[Fact] = [(name, "", None)]  # The effect has happened at all.
    for path, value in list_fields(event.value):
        facts.append((name, path, value))
        facts.append((name, path, None))  # The field is present, whatever its value.
    return list(dict.fromkeys(facts))
