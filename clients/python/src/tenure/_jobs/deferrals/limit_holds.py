"""Holds the shared limits that a run's deferrals are about, so that other runs wait too."""

from __future__ import annotations

from collections.abc import Sequence

from tenure._durable.state import RunState
from tenure._jobs.deferrals.deferrals import find_hold
from tenure._jobs.handler_errors import Retry
from tenure._models.metering.limits import limit_of, try_hold

__all__ = ["hold_limits"]


async def hold_limits(run: RunState, deferrals: Sequence[Retry]) -> None:
    """Hold each limit once, for the longest delay that a deferral names."""
    holds: dict[str, list[tuple[float, str]]] = {}
    for deferral in deferrals:
        hold = find_hold(deferral, run.message.limits)
        if hold is not None:
            name, after = hold
            holds.setdefault(name, []).append((after, str(deferral)))
    for name in sorted(holds):
        after, reason = max(holds[name])
        await try_hold(limit_of(run.connection, name), after, reason)
