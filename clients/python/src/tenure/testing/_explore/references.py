"""Chooses the undisturbed runs with which a scenario is compared.

Rules
  * A handler may catch these answers of a service: a rejection, a deferral, and the failure of a call that may repeat.
  * A run with only answers is undisturbed if it needs no additional attempt. A fallback shows as a call that runs
    without those answers do not make. A handler that merely skips the failed work has lost it.
  * A scenario that is interrupted after a fallback must end like that run, or like one whose call has not failed.
  * The test's own fake may fail once, and succeed when a later attempt calls it again. If nothing has happened in
    between, the scenario has simply got another answer.
"""

from __future__ import annotations

from collections.abc import Sequence

from tenure.testing._explore.scenario import Plan, Scenario


class References:
    def __init__(self) -> None:
        # The undisturbed runs by their plan. All but the empty plan lead to a fallback.
        self.runs: dict[Plan, list[Scenario]] = {(): []}

    @property
    def baselines(self) -> list[Scenario]:
        return self.runs[()]

    @property
    def has_fallbacks(self) -> bool:
        """True if there are references besides the baselines."""
        return len(self.runs) > 1

    def list_plans(self, scenario: Scenario) -> list[Plan]:
        """Return the plans of the references that a scenario can be compared with, the closest first.

        For the faults (a, b, c), those are (a, b), (a,) and (), as far as they have undisturbed runs.
        """
        prefixes = (scenario.plan[:length] for length in reversed(range(len(scenario.plan))))
        return [plan for plan in prefixes if plan in self.runs]

    def closest_plan(self, scenario: Scenario) -> Plan:
        return self.list_plans(scenario)[0]

    def add_if_fallback(self, scenario: Scenario) -> bool:
        """Keep the scenario as a reference, and return True, if it is undisturbed and has taken another fallback."""
        if scenario.ending != "succeeded" or scenario.findings:
            return False
        all_faults_were_answers = not scenario.pending and all(scenario.answers)
        if not all_faults_were_answers:
            return False
        runs = self.runs[self.closest_plan(scenario)]
        needs_more_attempts = scenario.failures > max(each.failures for each in runs)
        if needs_more_attempts or not _does_more(scenario, runs):
            return False
        self.runs.setdefault(scenario.plan, []).append(scenario)
        return True

    def has_changed_answer(self, scenario: Scenario) -> bool:
        """Return whether a call that fails in every baseline has succeeded at a later try in this scenario.

        That counts only if no real-world effect has happened between the tries (the last rule above).
        """
        # `effects_before` has one number for each try of the call: the real-world effects that had happened by then.
        for call, effects_before in scenario.tries.items():
            is_retried_before_any_effect = len(effects_before) > 1 and effects_before[0] == effects_before[-1]
            if not is_retried_before_any_effect:
                continue
            has_acted = any(each.key == call.key and each.events for each in scenario.effects)
            fails_in_baselines = all(call in each.tries and call not in each.finished for each in self.baselines)
            if fails_in_baselines and (has_acted or call in scenario.finished):
                return True
        return False

    def has_own_fallback(self, scenario: Scenario) -> bool:
        """Return whether the scenario has taken a fallback for an answer that none of its references has got."""
        closest = self.closest_plan(scenario)
        has_new_answer = any(scenario.answers[len(closest) :])
        if not has_new_answer:
            return False
        is_known_fallback = scenario.plan in self.runs
        # A handler that is known to fall back may also do so in a scenario with several faults.
        may_be_further_fallback = self.has_fallbacks and len(scenario.plan) > 1
        if not is_known_fallback and not may_be_further_fallback:
            return False
        return _does_more(scenario, self.runs[closest])


def _does_more(scenario: Scenario, runs: Sequence[Scenario]) -> bool:
    """Return whether the scenario has more of some call or real-world effect than each of ``runs``."""
    for what, count in scenario.work.items():
        highest_in_runs = max(each.work[what] for each in runs)
        if count > highest_in_runs:
            return True
    return False
