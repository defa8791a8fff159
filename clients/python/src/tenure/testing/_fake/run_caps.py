"""A job's own cap (``max_cost_micros``, ``max_tokens``) in the fake cluster. All attempts of an occurrence share it."""

from __future__ import annotations

from dataclasses import dataclass, field

from tenure.v1 import job_pb2

OVER_CAP = "over_cap"
_OPTIONS = {"usd_micros": "max_cost_micros", "tokens": "max_tokens"}


@dataclass
class RunCap:
    """The costs of one occurrence's attempts, and the part of the cap that is left for the current one."""

    left: dict[str, int] = field(default_factory=dict)  # by unit, as it was when the current attempt started
    reached: bool = False  # True if the cap denied the current attempt's last request for a larger allowance
    _earlier: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_OPTIONS, 0))
    _current: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_OPTIONS, 0))

    def start_attempt(self, spec: job_pb2.JobSpec) -> str:
        """Compute what is left for the next attempt. If that is nothing, return the error for the occurrence."""
        for unit in _OPTIONS:
            self._earlier[unit], self._current[unit] = self._earlier[unit] + self._current[unit], 0
        caps = {unit: getattr(spec, option) for unit, option in _OPTIONS.items()}
        self.left, self.reached = {unit: cap - self._earlier[unit] for unit, cap in caps.items() if cap}, False
        return next((describe(_OPTIONS[unit]) for unit, amount in self.left.items() if amount <= 0), "")

    def share(self, budget: dict[str, int]) -> job_pb2.Share | None:
        """Return the attempt's first allowance under a test's budget.

        A capped unit starts at 0, so that the fake sees each reservation, and can count it if the attempt is lost.
        """
        amounts: dict[str, int] = budget | dict.fromkeys(self.left, 0)
        return job_pb2.Share(usd_micros=amounts.get("usd_micros"), tokens=amounts.get("tokens")) if amounts else None

    def exceeded_option(self, needed: job_pb2.Cost) -> str:
        return next((_OPTIONS[unit] for unit, amount in self.left.items() if getattr(needed, unit) > amount), "")

    def count(self, amount: job_pb2.Cost, *, final: bool = False) -> None:
        """Record the most that the current attempt may have spent so far or, if ``final``, its real cost."""
        for unit in _OPTIONS:
            self._current[unit] = max(getattr(amount, unit), 0 if final else self._current[unit])


def describe(option: str) -> str:
    return f"the occurrence has reached the job's {option}. Raise {option}, then retry the occurrence"
