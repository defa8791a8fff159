"""The result of `explore`, and how it is printed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

ProblemKind = Literal["twice", "never", "partially", "held"]

_ADVICE = {
    "twice": "Put @tenure.effect on the function that acts, and do not retry inside it.",
    "never": "Record progress only after the effect, let errors end the attempt, and expect None as a settled result.",
    "partially": "Give each real-world effect its own function with @tenure.effect.",
    "held": "Compute changing arguments and lists in a @tenure.step, or give the effect key= and varies=.",
}


@dataclass(frozen=True)
class Problem:
    """One way in which an effect goes wrong, with the shortest story (sequence of events) that shows it."""

    kind: ProblemKind
    effect: str
    """The effect's name in ``effects``, or the name that Tenure records if the problem is with a call.

    It is empty if the occurrence failed but no effect went wrong.
    """
    summary: str
    story: tuple[str, ...]
    scenarios: int
    """The number of scenarios that have this problem."""
    hint: str = ""
    """The remedy, if it differs from the usual one for this ``kind``."""

    def __str__(self) -> str:
        lines = [f"{self.kind.upper()}: {self.summary}"]
        lines += [f"  {number:2}. {sentence}" for number, sentence in enumerate(self.story, 1)]
        if self.effect:
            lines.append(f"  Hint: {self.hint or _ADVICE[self.kind]}")
        return "\n".join(lines)


@dataclass(frozen=True, repr=False)
class Exploration:
    """The result of `explore`. Print it for a readable report. It is truthy if there are no problems."""

    problems: tuple[Problem, ...]
    """The problems found, shortest story first."""
    scenarios: int
    """The number of interrupted scenarios that ran."""
    failing: int
    """The number of scenarios with at least one problem."""
    seed: int | None
    """The seed used to sample scenarios, or None if every interruption point was tried."""
    notes: tuple[str, ...] = ()
    """Findings that only you can judge, such as inputs that may vary, changed prompts and omitted checks."""

    @property
    def twice(self) -> list[str]:
        """The names of the effects that can happen more than once, and of the steps that run again for an input."""
        return self._effects("twice")

    @property
    def never(self) -> list[str]:
        """The names of the effects that can be lost."""
        return self._effects("never")

    @property
    def partially(self) -> list[str]:
        """The names of the calls that can stop between two real-world effects."""
        return self._effects("partially")

    @property
    def held(self) -> list[str]:
        """The names of the calls that can hold the occurrence for review, although the handler could avoid that."""
        return self._effects("held")

    def _effects(self, kind: ProblemKind) -> list[str]:
        return sorted({problem.effect for problem in self.problems if problem.kind == kind and problem.effect})

    def assert_ok(self) -> None:
        """Raise AssertionError with the stories if there is a problem."""
        __tracebackhide__ = True  # pytest then shows the caller's line
        if self.problems:
            raise AssertionError(str(self))

    def __bool__(self) -> bool:
        return not self.problems

    def __repr__(self) -> str:
        return str(self)

    def __str__(self) -> str:
        scope = f"{self.scenarios} scenarios"
        if self.seed is not None:
            scope += f" (a sample with seed={self.seed})"
        if self.problems:
            headline = f"{self.failing} of {scope} went wrong."
        else:
            headline = f"Nothing happened twice, never or partially in {scope}."
        return "\n\n".join([headline, *map(str, self.problems), *self.notes])
