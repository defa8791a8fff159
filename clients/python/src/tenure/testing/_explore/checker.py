"""Compares the real-world effects of each scenario with those of undisturbed runs that got the same answers.

A `WorldEvent` is one real-world effect that has happened. An *instance* is what the event stands for, such as the email
to one recipient. Two events of one instance are a repeat.
"""

from __future__ import annotations

import functools
import itertools
import operator
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from tenure.testing._explore.references import References
from tenure.testing._explore.result import Problem
from tenure.testing._explore.scenario import Finding, Line, Plan, Scenario, WorldEvent
from tenure.testing._explore.varying import OTHERWISE, Varying, quote
from tenure.testing._explore.world import MockCall

FIELD_DEPTH_MAX = 4
FULL_STORY_LINES_MAX = 12
USE_JOB_SCOPE = (
    "An effect happens once for each occurrence. To make it once for each item, give every effect of the item "
    '@tenure.effect(key=..., scope="job").'
)
FALL_BACK_WITH_CARE = (
    "Put @tenure.effect on each call that acts. Tenure then allows its fallback only after a clear rejection, because "
    "after a timeout the call may have happened."
)

Keys = Mapping[str, Callable[..., object]]


def list_fields(value: Any, path: str = "", depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the path and the ``repr`` of each leaf in a nested value."""
    if isinstance(value, str | bytes | int | float | None) or depth >= FIELD_DEPTH_MAX:
        yield path, repr(value)
        return
    if isinstance(value, list | tuple):
        parts: Any = enumerate(value)
    elif hasattr(value, "keys") and hasattr(value, "items"):  # mappings, and email messages
        parts = value.items()
    elif getattr(value, "__dict__", None):
        parts = vars(value).items()
    elif hasattr(value, "__dataclass_fields__"):
        parts = ((name, getattr(value, name)) for name in value.__dataclass_fields__)
    else:
        yield path, repr(value)
        return
    for name, part in parts:
        yield from list_fields(part, f"{path}/{name}", depth + 1)


class Expectation:
    """The expected count of each instance of one effect. An instance is, for example, the email to one customer.

    Without a key function, an instance is identified by a small set of fields whose values are the same in every
    uninterrupted run. This excludes model-generated text, which differs between runs.
    """

    def __init__(
        self, name: str, key: Callable[..., object] | None, baselines: Sequence[Scenario], others: Sequence[Scenario]
    ) -> None:
        """``baselines`` are undisturbed runs. ``others`` are interrupted runs, which reveal further varying fields."""
        self.name = name
        self._key = key
        self._fields_of = functools.cache(lambda event: dict(list_fields(event.value)))
        runs = [scenario.events[name] for scenario in baselines]
        self._runs = runs
        self._first_run = runs[0]
        self.has_fixed_count = len({len(events) for events in runs}) == 1
        self._paths: list[str] | None = None  # the paths of the identifying fields, or None for all fields
        if key is None and self.has_fixed_count:
            interrupted = [each.events[name] for each in others if len(each.events[name]) == len(self._first_run)]
            self._paths = self._identifying_paths(runs, interrupted)
        counts = [Counter(map(self._identify, events)) for events in runs]
        self._highest_counts = _highest_of(counts)
        runs_agree = all(each == counts[0] for each in counts)
        self._required_counts = counts[0] if runs_agree else Counter()

    def _identifying_paths(self, runs: list[list[WorldEvent]], interrupted: list[list[WorldEvent]]) -> list[str]:
        """Choose the fields that tell instances apart, the most distinctive first, among those that never vary.

        ``runs`` has the events of each undisturbed run. ``interrupted`` has those of each interrupted run in which the
        effect has happened equally often.
        """
        candidates = dict.fromkeys(path for event in self._first_run for path in self._fields_of(event))
        chosen: list[str] = []
        for path in sorted(candidates, key=lambda path: -self._count_instances([path])):
            wider = [*chosen, path]
            tells_more_apart = self._count_instances(wider) > self._count_instances(chosen)
            if tells_more_apart and self._are_stable(wider, runs, interrupted):
                chosen = wider
        return chosen

    def _count_values(self, events: list[WorldEvent], paths: Sequence[str]) -> Counter[object]:
        """Count the events by their combination of values in the fields ``paths``."""
        return Counter(tuple(self._fields_of(event).get(path) for path in paths) for event in events)

    def _count_instances(self, paths: list[str]) -> int:
        """Return how many instances the fields ``paths`` tell apart in the first undisturbed run."""
        return len(self._count_values(self._first_run, paths))

    def _are_stable(self, paths: list[str], runs: list[list[WorldEvent]], interrupted: list[list[WorldEvent]]) -> bool:
        """Return whether fields have equal values in all undisturbed runs, and no new values after an interruption."""
        expected = self._count_values(self._first_run, paths)
        if any(self._count_values(events, paths) != expected for events in runs):
            return False
        # New values come from the attempt number, the clock or a scripted model.
        return all(self._count_values(events, paths).keys() <= expected.keys() for events in interrupted)

    def _identify(self, event: WorldEvent) -> object:
        """Return the instance that an event belongs to, by the test's key function or by the identifying fields."""
        value = event.value
        if self._key is not None:
            if isinstance(value, MockCall):  # the arguments of a mock
                return repr(self._key(*value.args, **value.kwargs))
            return repr(self._key(value))
        fields = self._fields_of(event)
        if self._paths is None:
            return tuple(fields.items())
        return tuple(fields.get(path) for path in self._paths)

    def find_repeat(self, scenario: Scenario) -> Finding | None:
        """Return a finding if an instance has happened too often. Unlike `check`, accept missing and new instances."""
        groups: dict[object, list[WorldEvent]] = {}
        for event in scenario.events[self.name]:
            groups.setdefault(self._identify_fully(event), []).append(event)
        for instance, group in groups.items():
            # An instance that no undisturbed run has may still happen once.
            if len(group) > max(self._highest_counts_by_full_identity[instance], 1):
                return Finding("twice", self.name, f"{group[0]} happened {_times(len(group))}.", group)
        return None

    def _identify_fully(self, event: WorldEvent) -> object:
        """Return the instance that an event belongs to, by all fields that are equal in the undisturbed runs.

        `_identify` uses only enough fields to tell the expected instances apart, so it could mistake a new instance,
        such as a fallback's email, for a repeat.
        """
        if self._key is not None or not self.has_fixed_count:
            return self._identify(event)
        fields = self._fields_of(event)
        return tuple((path, text) for path, text in fields.items() if path not in self._varying_paths)

    @functools.cached_property
    def _varying_paths(self) -> set[str]:
        """The paths of the fields whose values differ between undisturbed runs."""
        first, *others = map(self._collect_fields, self._runs)
        varying: set[str] = set()
        for fields in others:
            varying.update(path for path, _ in fields.symmetric_difference(first))
        return varying

    def _collect_fields(self, events: list[WorldEvent]) -> set[tuple[str, str]]:
        return {field for event in events for field in self._fields_of(event).items()}

    @functools.cached_property
    def _highest_counts_by_full_identity(self) -> Counter[object]:
        """Each instance's highest count in any undisturbed run, by `_identify_fully`."""
        return _highest_of([Counter(map(self._identify_fully, events)) for events in self._runs])

    def check(self, scenario: Scenario) -> Iterator[Finding]:
        events = scenario.events[self.name]
        groups: dict[object, list[WorldEvent]] = {}
        for event in events:
            groups.setdefault(self._identify(event), []).append(event)
        if excess := self._find_excess(events, groups):
            yield excess
        if loss := self._find_loss(events, groups):
            yield loss

    def _find_excess(self, events: list[WorldEvent], groups: dict[object, list[WorldEvent]]) -> Finding | None:
        """Return a finding if an instance, or the effect as a whole, has happened more often than expected."""
        for instance, group in groups.items():
            # An instance that no undisturbed run has may still happen once.
            most = max(self._highest_counts[instance], 1)
            if len(group) <= most:
                continue
            if most == 1:
                return Finding("twice", self.name, f"{group[0]} happened {_times(len(group))}.", group)
            return Finding("twice", self.name, f"{self.name} happened {len(group)} times instead of {most}.", group)
        if self.has_fixed_count and len(events) > len(self._first_run):
            return Finding("twice", self.name, self._describe_miscount(events), events)
        return None

    def _find_loss(self, events: list[WorldEvent], groups: dict[object, list[WorldEvent]]) -> Finding | None:
        """Return a finding if an instance, or the effect as a whole, has happened less often than expected."""
        for instance, required in self._required_counts.items():
            if len(groups.get(instance, ())) >= required:
                continue
            if required == 1:
                example = next(event for event in self._first_run if self._identify(event) == instance)
                return Finding("never", self.name, f"{example} never happened.")
            return Finding("never", self.name, self._describe_miscount(events), events)
        if self.has_fixed_count and len(events) < len(self._first_run):
            return Finding("never", self.name, self._describe_miscount(events), events)
        return None

    def _describe_miscount(self, events: list[WorldEvent]) -> str:
        return f"{self.name} happened {_times(len(events))} instead of {_times(len(self._first_run))}."


def _highest_of(counts: list[Counter[object]]) -> Counter[object]:
    """Return each instance's highest count in any of the counters."""
    return functools.reduce(operator.or_, counts)


def _times(count: int) -> str:
    return {1: "once", 2: "twice"}.get(count, f"{count} times")


class Checker:
    """Finds the problems in all scenarios, and reports each with the shortest sequence of events that shows it."""

    def __init__(
        self, references: References, scenarios: Sequence[Scenario], keys: Keys, may_repeat: Collection[str]
    ) -> None:
        scenarios = [each for each in scenarios if not each.varying]  # `add_varying` reports the cause.
        self._references = references
        self._scenarios = scenarios
        self._keys = keys
        self._may_repeat = may_repeat
        # Group the scenarios by the undisturbed run that is closest to them.
        followers: dict[Plan, list[Scenario]] = {plan: [] for plan in references.runs}
        for scenario in scenarios:
            followers[references.closest_plan(scenario)].append(scenario)
        self._expectations = {plan: self._expect(runs, followers[plan]) for plan, runs in references.runs.items()}
        self.failing: list[Scenario] = []
        self._found: dict[tuple[str, str, str], list[tuple[Scenario, Finding]]] = {}
        for scenario in scenarios:
            self.add(scenario, self._check(scenario))

    def _expect(self, runs: Sequence[Scenario], others: Sequence[Scenario]) -> list[Expectation]:
        return [Expectation(name, self._keys.get(name), runs, others) for name in runs[0].events]

    def add(self, scenario: Scenario, findings: Sequence[Finding]) -> None:
        if findings:
            self.failing.append(scenario)
        for finding in findings:
            self._found.setdefault((finding.kind, finding.effect, finding.hint), []).append((scenario, finding))

    def add_varying(self, scenarios: Sequence[Scenario], varying: Varying) -> None:
        for scenario in scenarios:
            self.add(scenario, [_describe_varying(name, varying) for name in scenario.varying])

    def _check(self, scenario: Scenario) -> list[Finding]:
        """Return a scenario's problems: those noted while it ran, and its differences from the undisturbed runs."""
        differences = self._find_differences(scenario)
        if self._references.has_fallbacks:
            differences = [
                each._replace(hint=FALL_BACK_WITH_CARE) if each.kind == "twice" else each for each in differences
            ]
        findings = [*scenario.findings.values(), *differences]
        if scenario.ending == "failed" and not findings:
            findings.append(Finding("never", "", "The occurrence never succeeded."))
        return findings

    def _find_differences(self, scenario: Scenario) -> list[Finding]:
        """Return how a scenario differs from the closest undisturbed run, or [] if it matches any comparable one."""
        # The closest run comes first.
        candidates = [self._expectations[plan] for plan in self._references.list_plans(scenario)]
        if self._references.has_own_fallback(scenario) or self._references.has_changed_answer(scenario):
            # No undisturbed run has taken this path, so other effects may be right, and only repeats are wrong.
            return self._find_repeats(scenario, candidates[0])
        differences = [self._compare(scenario, each) for each in candidates]
        matches_a_candidate = any(not each for each in differences)
        return [] if matches_a_candidate else differences[0]

    def _compare(self, scenario: Scenario, expectations: Sequence[Expectation]) -> list[Finding]:
        # Report missing effects only if the scenario should have completed. After a kill, missing effects are normal.
        # After a partial effect or a hold, reporting them would duplicate that finding.
        should_be_complete = scenario.ending != "stopped" and not scenario.findings

        def is_problem(finding: Finding) -> bool:
            if finding.kind == "never":
                return should_be_complete
            return finding.effect not in self._may_repeat

        findings = itertools.chain.from_iterable(each.check(scenario) for each in expectations)
        return list(filter(is_problem, findings))

    def _find_repeats(self, scenario: Scenario, expectations: Sequence[Expectation]) -> list[Finding]:
        repeats = (each.find_repeat(scenario) for each in expectations if each.name not in self._may_repeat)
        return [each for each in repeats if each is not None]

    def compare_overlaps(self, in_sequence: Sequence[Scenario], overlaps: Sequence[Scenario]) -> list[list[Finding]]:
        """Return the repeated effects of each scenario in ``overlaps``, in which two occurrences overlap.

        The scenarios ``in_sequence`` run the two occurrences one after the other, and so show the correct counts.
        """
        expectations = self._expect(in_sequence, others=())
        findings_by_scenario = []
        for scenario in overlaps:
            repeats = self._find_repeats(scenario, expectations)
            findings_by_scenario.append([each._replace(hint=USE_JOB_SCOPE) for each in repeats])
        return findings_by_scenario

    def problems(self) -> tuple[Problem, ...]:
        problems = []
        for cases in self._found.values():
            scenario, finding = min(cases, key=_rank_by_length)
            story = format_story(scenario, finding.events)
            problems.append(Problem(finding.kind, finding.effect, finding.summary, story, len(cases), finding.hint))
        return tuple(sorted(problems, key=lambda problem: len(problem.story)))

    def notes(self) -> tuple[str, ...]:
        notices: dict[tuple[int, str], str] = {}
        for scenario in (*self._references.baselines, *self._scenarios):
            when = "after an interruption, " if scenario.plan else ""
            for about, text in scenario.notices.items():
                notices.setdefault(about, f"Note: {when}{text}.")
        unchecked = (
            f"Note: the number of {each.name} effects varies without any interruption, so lost ones were not detected."
            for each in self._expectations[()]  # The empty plan is that of the uninterrupted runs.
            if not each.has_fixed_count
        )
        return (*notices.values(), *unchecked)


def _describe_varying(name: str, varying: Varying) -> Finding:
    function = varying.functions[name]
    summary = f"{quote(name)} {'is held' if function.is_held else 'runs again'} in a replay, as {function.explain()}."
    hint = f"{varying.advise(function)} {OTHERWISE}"
    return Finding("held" if function.is_held else "twice", name, summary, hint=hint)


def _rank_by_length(case: tuple[Scenario, Finding]) -> tuple[int, ...]:
    """Return a sort key that prefers fewer interruptions, and then the shorter story."""
    scenario, finding = case
    essential = sum(line.essential for line in scenario.story)
    return len(scenario.plan), len(format_story(scenario, finding.events)), essential, len(scenario.story)


def format_story(scenario: Scenario, events: Collection[WorldEvent] = ()) -> tuple[str, ...]:
    """Return the scenario's events as sentences. If there are many, replace the unimportant ones with a count."""
    is_short_story = len(scenario.story) <= FULL_STORY_LINES_MAX
    required = set(events)

    def is_important(line: Line) -> bool:
        return is_short_story or line.essential or line.text in required

    sentences = []
    for matters, group in itertools.groupby(scenario.story, is_important):
        lines = list(group)
        if matters or len(lines) <= 2:
            sentences += [text if isinstance(text, str) else f"{text} happens." for text, _ in lines]
        else:
            sentences.append(f"({len(lines)} other events)")
    return tuple(sentences)
