"""Tenure's performance targets, and the checks that compare a run's results with them.

A target is an absolute limit, or a ratio between two measurements of the same run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import msgspec

from bench.figures import Figure, Results
from bench.workloads import APART

STREAM = "Tenure, stream"
TENURE = "Tenure"
ETCD = "etcd"


class Aim(msgspec.Struct, frozen=True):
    """A performance target and its result.

    ``found`` is the formatted measurement. ``verdict`` is "met" or "MISSED", or empty if the target was not measured.
    """

    text: str
    found: str
    verdict: str


class _NotMeasured(Exception):
    """A target lacks the measurements that it needs. The optional message describes what was measured instead."""


class _TargetChecks:
    """One check per target. Each public method returns the formatted measurement and whether it meets the target."""

    def __init__(self, results: Results) -> None:
        self._results = results

    def _figure(self, workload: str, case: str, product: str, clients: int = 0) -> Figure:
        found = self._results.one(workload, case, product, clients)
        if found is None:
            raise _NotMeasured
        return found

    def locks(self) -> tuple[str, bool]:
        ours, theirs = (self._figure("locks", APART, each, 64).median("done_per_s") for each in (STREAM, ETCD))
        return f"{ours / theirs:.2f} times", ours >= theirs

    def sessions(self) -> tuple[str, bool]:
        leader = self._figure("sessions", "10,000 sessions, leader", TENURE)
        if (renewals := leader.median("renewals_per_s")) < 1_800:
            raise _NotMeasured(f"only {renewals:,.0f} of 2,000 renewals/s")
        return f"{leader.median('cpu_cores'):.0%}", leader.median("cpu_cores") <= 0.15

    def _worst(self, fault: str) -> tuple[float, Figure]:
        """Return Tenure's longest outage under ``fault`` in milliseconds, and the figure that contains it.

        The outage is infinite if the cluster never recovered in some round. If it always recovered but fewer rounds ran
        than requested, raise ``_NotMeasured``.
        """
        figure = self._figure("failover", fault, TENURE)
        if any(figure.rounds["never_over"]):
            return math.inf, figure
        if any(figure.rounds["rounds_missing"]):
            raise _NotMeasured(f"only {figure.median('rounds'):.0f} rounds")
        return max(figure.rounds["worst_ms"]), figure

    def kill(self) -> tuple[str, bool]:
        worst, ours = self._worst("leader: kill -9")
        ratio = ours.median("p50_ms") / self._figure("failover", "leader: kill -9", ETCD).median("p50_ms")
        return f"{ratio:.2f}, worst {_ms(worst)}", ratio <= 0.25 and worst < 1_000

    def terminate(self) -> tuple[str, bool]:
        worst, ours = self._worst("leader: SIGTERM")
        failed = max(ours.rounds["failed_twice"])
        return f"{failed:.0f} failed, worst {_ms(worst)}", failed == 0 and worst < 100

    def holder(self) -> tuple[str, bool]:
        usual, _ = self._worst("holder: kill -9")
        without, _ = self._worst("holder: same, grace 0")
        return f"worst {_ms(usual)} and {_ms(without)}", usual < 1_200 and without < 100


def _ms(value: float) -> str:
    return f"{value:,.0f} ms" if value < math.inf else "never over"


def check_targets(results: Results) -> Iterator[Aim]:
    """Yield the result for every target, including targets that were not measured."""
    checks = _TargetChecks(results)
    targets: dict[str, Callable[[], tuple[str, bool]]] = {
        "locks/s with 64 connections: at least etcd's": checks.locks,
        "leader killed: median outage at most a quarter of etcd's, worst below 1 s": checks.kill,
        "leader stopped gracefully: no write fails twice, worst outage below 100 ms": checks.terminate,
        "holder killed: the lock passes on within 1.2 s, or 0.1 s without a grace period": checks.holder,
        "10,000 idle sessions: at most 15 % of a core on the leader": checks.sessions,
    }
    for text, check in targets.items():
        try:
            found, met = check()
        except _NotMeasured as instead:
            yield Aim(text, str(instead) or "not measured", "")
        else:
            yield Aim(text, found, "met" if met else "MISSED")
