"""A job's own cap (``max_cost_micros``, ``max_tokens``) in the fake cluster. All attempts of an occurrence share it."""

from __future__ import annotations

from dataclasses import dataclass, field

from tenure.v1 import budget_pb2, job_pb2

_OPTIONS = {"usd_micros": "max_cost_micros", "tokens": "max_tokens"}


@dataclass
class RunCap:
    """The costs of one occurrence's attempts, and the part of the cap that is left for the current one."""

    budget: dict[str, int] = field(default_factory=dict)  # the most that a test lets each attempt spend, by unit
    shared_budget: str = ""  # the name of the budget that sets those amounts instead (budgets.py)
    left: dict[str, int] = field(default_factory=dict)  # by unit, as it was when the current attempt started
    reached: bool = False  # True if the cap denied the current attempt's last request for a larger allowance
    _earlier: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_OPTIONS, 0))
    _current: dict[str, int] = field(default_factory=lambda: dict.fromkeys(_OPTIONS, 0))

    @property
    def current(self) -> dict[str, int]:
        """The most that the current attempt may have spent, by unit."""
        return self._current

    def start_attempt(self, spec: job_pb2.JobSpec) -> None:
        """Compute what is left for the next attempt."""
        for unit in _OPTIONS:
            self._earlier[unit] = self._earlier[unit] + self._current[unit]
            self._current[unit] = 0
        caps = {unit: getattr(spec, option) for unit, option in _OPTIONS.items()}
        self.left = {unit: cap - self._earlier[unit] for unit, cap in caps.items() if cap}
        self.reached = False

    @property
    def error(self) -> str:
        """The error for the occurrence if nothing of the cap is left, or ""."""
        for unit, left in self.left.items():
            if left <= self._current[unit]:
                return _describe(_OPTIONS[unit])
        return ""

    def share(self) -> job_pb2.Share | None:
        """Return the attempt's first allowance.

        A capped unit starts at 0, so that the fake sees each reservation, and can count it if the attempt is lost.
        """
        amounts: dict[str, int] = self.budget | dict.fromkeys(self.left, 0)
        return job_pb2.Share(usd_micros=amounts.get("usd_micros"), tokens=amounts.get("tokens")) if amounts else None

    def extend(self, share: job_pb2.Share, request: budget_pb2.ExtendShareRequest) -> tuple[str, str]:
        """Record the cost so far, and raise the allowance ``share`` to the amount that the request needs.

        Return ("", "") on success. Otherwise return the name of the exhausted cap or budget, and an explanation.
        """
        needed = {unit: getattr(request.needed, unit) for unit in _OPTIONS}
        self.count(request.spent)
        for unit, left in self.left.items():
            if needed[unit] > left:
                self.reached = True
                return _OPTIONS[unit], _describe(_OPTIONS[unit])
        # A request that only reports a cost keeps `reached` as it is. One that asks for more within the cap resets it.
        asks_for_more = any(needed[unit] > amount for unit, amount in amounts_of(share).items())
        if asks_for_more:
            self.reached = False
        if any(needed[unit] > amount for unit, amount in self.budget.items()):
            return self.shared_budget or "test", "the budget of this test is exhausted"
        self.count(request.needed)
        for unit in self.left | self.budget:
            setattr(share, unit, max(getattr(share, unit), needed[unit]))
        return "", ""

    def count(self, amount: job_pb2.Cost, *, final: bool = False) -> None:
        """Record the most that the current attempt may have spent so far or, if ``final``, its real cost."""
        for unit in _OPTIONS:
            at_least = 0 if final else self._current[unit]
            self._current[unit] = max(getattr(amount, unit), at_least)


def amounts_of(share: job_pb2.Share) -> dict[str, int]:
    return {unit: getattr(share, unit) for unit in ("usd_micros", "tokens") if share.HasField(unit)}


def _describe(option: str) -> str:
    return f"the occurrence has reached the job's {option}. Raise {option}, then retry the occurrence"
