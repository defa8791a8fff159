"""`explore`: runs a handler once for every point at which it can be interrupted.

A *baseline* is a run with the empty plan (scenario.py).
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from tenure._api.jobs.options import wall_ms
from tenure._session.connection.connection import Connection
from tenure.testing._explore import wall_clock
from tenure.testing._explore.checker import Checker, Keys, format_story
from tenure.testing._explore.loop import SimulationLoop
from tenure.testing._explore.lost_state import LostState, choose_plans, explain
from tenure.testing._explore.memory import MemoryWatch, Suspect
from tenure.testing._explore.occurrence import Job, NextOccurrence, Occurrence, Trial
from tenure.testing._explore.references import References
from tenure.testing._explore.result import Exploration
from tenure.testing._explore.scenario import FAULTS, Fault, Plan, Scenario
from tenure.testing._explore.varying import Varying
from tenure.testing._explore.world import Container, World
from tenure.testing._fake.checks import DAY_MS
from tenure.testing._fake.history import first_run
from tenure.testing._fake.specs import shortest_gap_ms
from tenure.testing.runs import DUE_WALL_MS, call_in_thread, check_job_handler, spec_of
from tenure.v1 import job_pb2

BASELINES = 2
# The number of extra uninterrupted runs before a problem is reported. They rule out random variation in the handler.
CONFIRMING_BASELINES = 24
# How long a new effect waits for other tasks to replay (`Connection.replay_quiet_s`). A hold after the hurried wait is
# confirmed with a longer one. That costs real time in a thread, but not in the simulated event loop.
HURRIED_S = (0.002, 0.002)
IN_THREAD_S = (0.05, 1.0)
NEXT_OCCURRENCE_FAILS = "Note: the job's next occurrence fails without any interruption, so it was not checked."


def _timeout_error() -> BaseException:
    return TimeoutError("simulated timeout")


def explore(
    handler: Callable[[Any], Any],
    *,
    effects: Mapping[str, object],
    keys: Keys | None = None,
    may_repeat: Collection[str] = (),
    state: Iterable[Container] = (),
    setup: Callable[[], object] | None = None,
    payload: object = None,
    due: datetime | None = None,
    zone: str | None = None,
    job: str = "test",
    attempts: int = 3,
    faults: Collection[Fault] = FAULTS,
    timeout_error: Callable[[], BaseException] = _timeout_error,
    interruptions: int = 1,
    limit: int = 1_000,
    seed: int = 0,
) -> Exploration:
    """Interrupt a handler at every possible point, and report repeated, lost and partial effects, and avoidable holds.

    ::

        tenure.testing.explore(newsletter, effects={"email": outbox}).assert_ok()

    This function needs no cluster. Do not await it, even for an async handler. The handler runs hundreds of times, so
    give it fakes and never real services. Each attempt sees a wall clock that is a day, an hour and a minute later.

    Each scenario must end like an undisturbed run with the same answers, so a fallback after a rejection is correct.
    The job's next occurrence also runs while the first one waits for a person. Data that a step or a tool leaves in a
    global is lost in a crash, unless it is in ``state``. For an input that differs in a replay, the hint has the
    ``varies=`` to add. One that would differ only in production, such as a model's text, gets a note.

    Args:
        effects: The real-world effects by name. Each is a list that the handler appends to, a mock that it calls, or
            a function without arguments that returns everything that has happened so far.
        keys: Maps an effect's name to a function that identifies an instance of the effect, such as an email's
            recipient. The function receives a list entry or a mock's arguments. By default, an instance is identified
            by the fields that are equal in all uninterrupted runs.
        may_repeat: Names of effects that must happen but are safe to repeat.
        state: Dicts, lists and sets that represent durable storage. They are reset for each scenario.
        setup: Called before each scenario, to reset anything else.
        payload: The run's payload. It defaults to that of the handler's job, and so does ``zone``.
        attempts: The job's ``attempts_max``.
        faults: The kinds of interruption to try: "crash", "timeout", "deferral", "shutdown", "hand_over", "kill",
            "rejection" (a 429), "unreadable" (a response that is not JSON), "missing_result" (an operator settles an
            effect without its result) and "next_occurrence". After a kill, missing effects are accepted. A fallback
            after an earlier fault is checked only for repeats and holds.
        timeout_error: Returns the exception that a simulated timeout raises.
        interruptions: The maximum number of interruptions per scenario. With 2, the recovery is interrupted too.
        limit: The maximum number of scenarios for each number of interruptions. Above it, a random sample runs.
        seed: The seed for the random sample.

    Raises:
        AssertionError: An uninterrupted run fails or has no effect, or an assertion in the handler fails.
    """
    check_job_handler(handler, job)
    if not isinstance(effects, Mapping) or not effects:
        raise TypeError('effects must name at least one real-world effect, as in effects={"email": outbox}')
    _check_names("keys", keys or (), effects)
    _check_names("may_repeat", may_repeat, effects)
    _check_names("faults", faults, FAULTS)
    if min(attempts, interruptions, limit, len(faults)) < 1:
        raise ValueError("attempts, interruptions and limit must be at least 1, and faults must not be empty")

    due_ms = DUE_WALL_MS if due is None else wall_ms("due", due)
    overrides = {"job": job, "payload": payload, "zone": zone}
    given: Any = {name: value for name, value in overrides.items() if value is not None}
    spec = spec_of(handler, given)
    spec.retry.attempts_max = attempts
    gap_ms = shortest_gap_ms(spec.schedule)
    is_triggered_with_payload = payload is not None and gap_ms is None
    if is_triggered_with_payload:  # The next occurrence would have another payload, which only the test knows.
        faults = [each for each in faults if each != "next_occurrence"]

    world = World(effects, state, setup)
    next_template = _template(job, spec, due_ms + (gap_ms or DAY_MS))
    template = _template(job, spec, due_ms)
    explored = Job(
        handler, template, next_template, spec, "missing_result" in faults, Varying(handler, template.payload)
    )
    search = _Search(explored, world, keys or {}, may_repeat, faults, timeout_error)
    if asyncio._get_running_loop() is None:
        return search.run(interruptions, limit, seed)
    # The search runs its own event loop, which cannot share a thread with the caller's.
    return call_in_thread(search.run, interruptions, limit, seed)


def _template(job: str, spec: job_pb2.JobSpec, due_ms: int) -> job_pb2.Run:
    template = first_run(job, spec, due_ms)
    template.idempotency_key = f"explore-{due_ms}"
    # This makes the client look up each step before running it, which provides an interruption point.
    template.may_have_steps = True
    return template


def _check_names(argument: str, names: Collection[str], known: Collection[str]) -> None:
    if isinstance(names, str):
        raise TypeError(f"{argument} takes several names: write {argument}=[{names!r}]")
    if unknown := [name for name in names if name not in known]:
        raise ValueError(f"{argument} names {unknown[0]!r}, which is not one of: {', '.join(known)}")


@contextmanager
def _mute_client_log() -> Iterator[None]:
    """Keep hundreds of simulated failures out of the test's output."""
    log = logging.getLogger("tenure")
    before = log.disabled
    log.disabled = True
    try:
        yield
    finally:
        log.disabled = before


def _has_events(scenario: Scenario) -> bool:
    return any(scenario.events.values())


@dataclass
class _Search:
    job: Job
    world: World
    keys: Keys
    may_repeat: Collection[str]
    faults: Collection[Fault]
    timeout_error: Callable[[], BaseException]
    loop: SimulationLoop = field(default_factory=SimulationLoop)
    references: References = field(default_factory=References)
    notes: list[str] = field(default_factory=list)
    confirmed_holds: set[str] = field(default_factory=set)
    varied: dict[object, Scenario] = field(default_factory=dict)  # those in which an input has differed

    @property
    def baselines(self) -> list[Scenario]:
        return self.references.baselines

    def run(self, interruptions: int, limit: int, seed: int) -> Exploration:
        """Play the undisturbed runs and then the interrupted ones, and compare them."""
        with closing(self.loop), self.world.intercept_mocks(), wall_clock.movable():
            memory = MemoryWatch(self.world)
            with memory.watching():
                self._add_baselines(1)
            suspects = memory.list_suspects()
            with _mute_client_log():
                self._add_baselines(BASELINES - 1)
                if not any(map(_has_events, self.baselines)):
                    names = ", ".join(self.world.names)
                    raise AssertionError(f"none of the effects ({names}) happened. Does the handler use these objects?")
                scenarios, is_sampled = self._interrupt(interruptions, limit, random.Random(seed))
                if not scenarios:
                    raise AssertionError(f"the handler has no point for these faults: {', '.join(self.faults)}")
                checker = self._check(scenarios)
                overlap_count = self._check_next_occurrence(checker, scenarios)
                if suspects:
                    with memory.preserving(), self._noting_failed_setup():
                        self._check_variables(checker, scenarios, suspects)
                has_job_scope = any(each.call.has_job_scope for each in self.baselines[0].calls.values())
                if has_job_scope and "next_occurrence" in self.faults:  # That one compares its inputs too.
                    self._play_in_sequence(1)
                checker.add_varying([*self.varied.values()], self.job.varying)
        count = len(scenarios) + overlap_count
        used_seed = seed if is_sampled else None
        notes = (*checker.notes(), *self.job.varying.list_notes(), *self.notes)
        return Exploration(checker.problems(), count, min(len(checker.failing), count), used_seed, notes)

    def _check(self, scenarios: list[Scenario]) -> Checker:
        """Check the scenarios. If any fails, check again with more undisturbed runs, to rule out chance."""
        checker = Checker(self.references, scenarios, self.keys, self.may_repeat)
        if not checker.failing:
            return checker
        self._add_baselines(CONFIRMING_BASELINES)
        plans = dict.fromkeys(plan for each in checker.failing for plan in self.references.list_plans(each))
        for plan in plans:
            if plan:  # The baselines have the empty plan.
                self._repeat_fallback(plan, CONFIRMING_BASELINES)
        return Checker(self.references, scenarios, self.keys, self.may_repeat)

    def _check_variables(self, checker: Checker, scenarios: list[Scenario], suspects: list[Suspect]) -> None:
        """Check whether a crash loses data in the suspect variables. Add at most one problem or note."""
        failing = {*checker.failing, *self.varied.values()}
        plans = choose_plans([each for each in scenarios if each not in failing])
        certain = [each for each in suspects if not each.may_be_fake]
        if certain:
            found = LostState(certain, self._play_trial, self.may_repeat).find(plans)
            if found:
                scenario, finding = found
                checker.add(scenario, [finding])
                return
        if len(suspects) > len(certain):  # The others may be the test's fakes, so they only cause a note.
            found = LostState(suspects, self._play_trial, self.may_repeat).find(plans)
            if found:
                _, finding = found
                self.notes.append(f"Note: in a new process, {finding.summary} {finding.hint}")
                return
        # The failing scenarios were not checked above, and these variables may be their cause.
        if certain and failing:
            self.notes.append(f"Note: {explain(certain)}")

    @contextmanager
    def _noting_failed_setup(self) -> Iterator[None]:
        """Turn an error of the test's ``setup`` into a note. It may read variables that the block has just reset."""
        try:
            yield
        except (AssertionError, LookupError) as error:
            self.notes.append(f"Note: variables were not checked, because setup fails after their reset: {error!r}")

    def _play_trial(self, plan: Plan, trial: Trial) -> Scenario:
        """Play a scenario in which variables are reset. The test's own assertions need not hold there."""
        scenario = self._start_scenario(plan)
        occurrence = Occurrence(self.job, scenario, self.loop, HURRIED_S)
        occurrence.trial = trial
        with suppress(AssertionError, ExceptionGroup):
            occurrence.play()
        return scenario

    def _repeat_fallback(self, plan: Plan, count: int) -> None:
        for _ in range(count):
            self.references.add_if_fallback(self._play(plan))

    def _check_next_occurrence(self, checker: Checker, scenarios: list[Scenario]) -> int:
        """Run the next occurrence wherever a correct scenario waits for a person. Return how many scenarios ran."""
        plans = self._choose_waiting_plans(scenarios, set(checker.failing))
        if "next_occurrence" not in self.faults or not plans:
            return 0

        # Two occurrences that run one after the other show the correct effects.
        in_sequence = self._play_in_sequence(BASELINES)
        if not in_sequence:
            self.notes.append(NEXT_OCCURRENCE_FAILS)
            return 0
        # If each occurrence is meant to make all the effects, an overlap cannot repeat one wrongly.
        if all(map(self._repeats_all_effects, in_sequence)):
            return 0

        overlaps = [self._play(plan, "during_wait") for plan in plans]
        if any(checker.compare_overlaps(in_sequence, overlaps)):
            # Rule out chance with more undisturbed pairs.
            in_sequence += self._play_in_sequence(CONFIRMING_BASELINES)
            for scenario, findings in zip(overlaps, checker.compare_overlaps(in_sequence, overlaps), strict=True):
                checker.add(scenario, findings)
        return len(overlaps)

    def _choose_waiting_plans(self, scenarios: list[Scenario], failing: set[Scenario]) -> list[Plan]:
        """Return one plan for each distinct point at which a correct scenario first waits for a person."""
        plans: dict[object, Plan] = {}
        for each in (self.baselines[0], *scenarios):
            has_other_answers = any(each.answers) or self.references.has_changed_answer(each)
            is_correct = each.ending == "succeeded" and each not in failing
            if each.first_wait and is_correct and not has_other_answers:
                plans.setdefault(each.first_wait, each.plan)
        return list(plans.values())

    def _repeats_all_effects(self, pair: Scenario) -> bool:
        """Return whether the second of two undisturbed occurrences makes each effect of the first again."""
        # A record's key starts with the key of its occurrence.
        first_prefix = self.job.template.idempotency_key
        second_prefix = self.job.next_template.idempotency_key
        keys_in_second = [key.replace(first_prefix, second_prefix, 1) for key in pair.latest_calls]
        return all(key in pair.latest_calls for key in keys_in_second)

    def _play_in_sequence(self, count: int) -> list[Scenario]:
        """Play ``count`` scenarios of two undisturbed occurrences each. Return [] if any of them fails."""
        try:
            pairs = [self._play((), "afterwards") for _ in range(count)]
        except (AssertionError, ExceptionGroup):
            return []
        return pairs if all(each.ending == "succeeded" for each in pairs) else []

    def _add_baselines(self, count: int) -> None:
        """Play and keep more uninterrupted runs. Raise AssertionError if one of them fails."""
        for _ in range(count):
            scenario = self._play(())
            if scenario.ending != "succeeded":
                story = "\n".join([*format_story(scenario), *(each.summary for each in scenario.findings.values())])
                raise AssertionError(f"the handler fails without any interruption:\n{story}") from scenario.error
            is_second_run = len(self.baselines) == 1
            if is_second_run and _has_events(self.baselines[0]):
                self._check_reset(scenario)
            self.baselines.append(scenario)
            self.job.reference.extend(effect for effect in scenario.effects if effect.result is not None)

    def _check_reset(self, second: Scenario) -> None:
        """Reject a handler that keeps state from one scenario to the next and therefore skips its work.

        Such a handler would pass every scenario by doing nothing.
        """
        if _has_events(second):
            return
        # A handler that acts at random may have had no effects by chance, so try further runs.
        later = (self._play(()) for _ in range(CONFIRMING_BASELINES))
        if not any(map(_has_events, later)):
            raise AssertionError(
                "the handler has effects only in its first run, so it keeps state that explore does not reset. "
                "Pass that state in state=[...], or reset it in setup="
            )

    def _interrupt(self, interruptions: int, limit: int, chance: random.Random) -> tuple[list[Scenario], bool]:
        """Run the scenarios that have interruptions. Return them, and whether they are only a random sample."""
        scenarios: list[Scenario] = []
        previous = self.baselines
        is_sampled = False
        # The plans of level N have N faults. A fault that only leads to a fallback does not count as an interruption,
        # so even with one interruption, a second level extends those plans.
        last_level = max(interruptions, 2)
        for level in range(1, last_level + 1):
            plans = self._extend_plans(previous)
            if len(plans) > limit:
                plans = [plans[index] for index in sorted(chance.sample(range(len(plans)), limit))]
                is_sampled = True
            played = (self._play(plan) for plan in plans)
            # Drop scenarios in which a planned interruption never happened. A handler that behaves randomly may not
            # reach the planned point.
            previous = [scenario for scenario in played if not scenario.pending]
            scenarios += previous
            if level < last_level:
                fallbacks = self._add_fallbacks(previous)
                if interruptions == 1:
                    previous = fallbacks
        return scenarios, is_sampled

    def _add_fallbacks(self, scenarios: list[Scenario]) -> list[Scenario]:
        """Keep the scenarios that have taken a fallback as references, repeat each, and return them."""
        fallbacks = [each for each in scenarios if self.references.add_if_fallback(each)]
        for each in fallbacks:
            self._repeat_fallback(each.plan, BASELINES - 1)
        return fallbacks

    def _extend_plans(self, scenarios: list[Scenario]) -> list[Plan]:
        """Return the distinct plans that add one interruption to the plan of one of the scenarios."""
        extended: list[Plan] = []
        for scenario in scenarios:
            extended += [(*scenario.plan, point) for point in scenario.further if point.fault in self.faults]
        return list(dict.fromkeys(extended))

    def _play(self, plan: Plan, next_occurrence: NextOccurrence = "never") -> Scenario:
        """Play a scenario with the hurried wait. Repeat it with a longer wait if that may have caused a hold."""
        scenario = self._play_once(plan, HURRIED_S, next_occurrence)
        hold = scenario.path_hold
        if hold is not None and hold.effect not in self.confirmed_holds:
            quiet_s = IN_THREAD_S if hold.in_thread else Connection.replay_quiet_s
            scenario = self._play_once(plan, quiet_s, next_occurrence)
            if scenario.path_hold is not None:
                self.confirmed_holds.add(scenario.path_hold.effect)
        return scenario

    def _start_scenario(self, plan: Plan) -> Scenario:
        self.world.reset()
        scenario = Scenario(self.world, plan, self.may_repeat, self.timeout_error)
        self.world.observer = scenario
        if not self.baselines:
            scenario.note_result = lambda key, stored: self.job.varying.inspect(scenario.calls.get(key), stored)
        return scenario

    def _play_once(self, plan: Plan, quiet_s: tuple[float, float], next_occurrence: NextOccurrence) -> Scenario:
        scenario = self._start_scenario(plan)
        try:
            Occurrence(self.job, scenario, self.loop, quiet_s).play(next_occurrence)
        except (AssertionError, ExceptionGroup) as error:
            error.add_note("\n".join(["It happened in this scenario:", *format_story(scenario)]))
            raise
        if scenario.varying:
            self.varied[plan, next_occurrence] = scenario
        return scenario
