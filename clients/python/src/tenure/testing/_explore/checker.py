"""Compares the real-world effects of each scenario with those of runs that were not interrupted."""

from __future__ import annotations

import functools
import itertools
import operator
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from tenure.testing._explore.result import Problem
from tenure.testing._explore.scenario import Event, Finding, Scenario
from tenure.testing._explore.world import Call

FIELD_DEPTH_MAX = 4
FULL_STORY_LINES_MAX = 12

Keys = Mapping[str, Callable[..., object]]


def _fields(value: Any, path: str = "", depth: int = 0) -> Iterator[tuple[str, str]]:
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
        yield from _fields(part, f"{path}/{name}", depth + 1)


class Expectation:
    """The expected count of each instance of one effect. An instance is, for example, the email to one customer.

    Without a key function, an instance is identified by a small set of fields whose values are the same in every
    uninterrupted run. This excludes model-generated text, which differs between runs.
    """

    def __init__(
        self, name: str, key: Callable[..., object] | None, baselines: Sequence[Scenario], others: Sequence[Scenario]
    ) -> None:
        self.name, self._key = name, key
        self._fields_of = functools.cache(lambda event: dict(_fields(event.value)))
        runs = [scenario.events[name] for scenario in baselines]
        self._example = runs[0]
        self.fixed_count = len({len(events) for events in runs}) == 1
        self._paths: list[str] | None = None
        if key is None and self.fixed_count:
            same_count = [each.events[name] for each in others if len(each.events[name]) == len(self._example)]
            self._paths = self._identifying_paths(runs, same_count)
        counts = [Counter(map(self._identify, events)) for events in runs]
        self._most = functools.reduce(operator.or_, counts)
        self._required = counts[0] if all(each == counts[0] for each in counts) else Counter()

    def _identifying_paths(self, runs: list[list[Event]], same_count: list[list[Event]]) -> list[str]:
        def values(events: list[Event], paths: Sequence[str]) -> Counter[object]:
            return Counter(tuple(self._fields_of(event).get(path) for path in paths) for event in events)

        def is_stable(paths: list[str]) -> bool:
            expected = values(self._example, paths)
            # Do not identify instances by fields that get new values after an interruption. Such values come from the
            # attempt number, the clock or a scripted model.
            return all(values(events, paths) == expected for events in runs) and all(
                values(events, paths).keys() <= expected.keys() for events in same_count
            )

        candidates = dict.fromkeys(path for event in self._example for path in self._fields_of(event))
        chosen: list[str] = []
        for path in sorted(candidates, key=lambda path: -len(values(self._example, [path]))):
            wider = [*chosen, path]
            if len(values(self._example, wider)) > len(values(self._example, chosen)) and is_stable(wider):
                chosen = wider
        return chosen

    def _identify(self, event: Event) -> object:
        value = event.value
        if self._key is not None:
            return repr(self._key(*value.args, **value.kwargs) if isinstance(value, Call) else self._key(value))
        fields = self._fields_of(event)
        return tuple(fields.items() if self._paths is None else map(fields.get, self._paths))

    def check(self, scenario: Scenario) -> Iterator[Finding]:
        events, total = scenario.events[self.name], len(self._example)
        groups: dict[object, list[Event]] = {}
        for event in events:
            groups.setdefault(self._identify(event), []).append(event)
        miscount = f"{self.name} happened {_times(len(events))} instead of {_times(total)}."
        repeated = next((key for key, group in groups.items() if len(group) > max(self._most[key], 1)), None)
        if repeated is not None and self._most[repeated] <= 1:
            group = groups[repeated]
            yield Finding("twice", self.name, f"{group[0]} happened {_times(len(group))}.", group)
        elif repeated is not None:
            group, most = groups[repeated], self._most[repeated]
            yield Finding("twice", self.name, f"{self.name} happened {len(group)} times instead of {most}.", group)
        elif self.fixed_count and len(events) > total:
            yield Finding("twice", self.name, miscount, events)
        missing = next((key for key, count in self._required.items() if len(groups.get(key, ())) < count), None)
        if missing is not None and self._required[missing] == 1:
            example = next(event for event in self._example if self._identify(event) == missing)
            yield Finding("never", self.name, f"{example} never happened.")
        elif missing is not None or (self.fixed_count and len(events) < total):
            yield Finding("never", self.name, miscount, events)


def _times(count: int) -> str:
    return {1: "once", 2: "twice"}.get(count, f"{count} times")


class Checker:
    """Finds the problems in all scenarios, and reports each with the shortest sequence of events that shows it."""

    def __init__(
        self, baselines: Sequence[Scenario], scenarios: Sequence[Scenario], keys: Keys, may_repeat: Collection[str]
    ) -> None:
        self._may_repeat = may_repeat
        self._expectations = [Expectation(name, keys.get(name), baselines, scenarios) for name in baselines[0].events]
        self.failing = 0
        self._found: dict[tuple[str, str, str], list[tuple[Scenario, Finding]]] = {}
        for scenario in scenarios:
            findings = self._check(scenario)
            self.failing += bool(findings)
            for finding in findings:
                self._found.setdefault((finding.kind, finding.effect, finding.hint), []).append((scenario, finding))

    def _check(self, scenario: Scenario) -> list[Finding]:
        findings = list(scenario.findings.values())
        # Report missing effects only if the scenario should have completed. After a kill, missing effects are normal.
        # After a partial effect or a hold, reporting them would duplicate that finding.
        complete = scenario.ending != "killed" and not findings
        for finding in itertools.chain.from_iterable(each.check(scenario) for each in self._expectations):
            if complete if finding.kind == "never" else finding.effect not in self._may_repeat:
                findings.append(finding)
        if scenario.ending == "failed" and not findings:
            findings.append(Finding("never", "", "The occurrence never succeeded."))
        return findings

    def problems(self) -> tuple[Problem, ...]:
        problems = []
        for cases in self._found.values():
            scenario, finding = min(cases, key=lambda case: (len(case[0].plan), _length(*case)))
            story = format_story(scenario, finding.events)
            problems.append(Problem(finding.kind, finding.effect, finding.summary, story, len(cases), finding.hint))
        return tuple(sorted(problems, key=lambda problem: len(problem.story)))

    def notes(self) -> tuple[str, ...]:
        return tuple(
            f"Note: the number of {each.name} effects varies without any interruption, so lost ones were not detected."
            for each in self._expectations
            if not each.fixed_count
        )


def _length(scenario: Scenario, finding: Finding) -> tuple[int, int, int]:
    essential = sum(line.essential for line in scenario.story)
    return len(format_story(scenario, finding.events)), essential, len(scenario.story)


def format_story(scenario: Scenario, events: Collection[Event] = ()) -> tuple[str, ...]:
    """Return the scenario's events as sentences. If there are many, replace the unimportant ones with a count."""
    short, required = len(scenario.story) <= FULL_STORY_LINES_MAX, set(events)
    sentences = []
    for matters, group in itertools.groupby(
        scenario.story, lambda line: short or line.essential or line.text in required
    ):
        lines = list(group)
        if matters or len(lines) <= 2:
            sentences += [text if isinstance(text, str) else f"{text} happens." for text, _ in lines]
        else:
            sentences.append(f"({len(lines)} other events)")
    return tuple(sentences)
