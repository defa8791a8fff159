"""The measurements of the scenario. The phases produce them, and the checker and the report read nothing else."""

from __future__ import annotations

import msgspec

TTL_S = 15.0  # the clients' default


class Calls(msgspec.Struct, kw_only=True):
    """The outcomes of a load's calls. A lock is two calls. The dictionaries count errors by class, reason and call."""

    callers: int = 0
    confirmed: int = 0
    per_s: float = 0.0  # confirmed calls, from the end of the warm-up until the callers stopped calling
    rejected: dict[str, int] = {}  # definite, with a delay
    failed: dict[str, int] = {}  # definite, without a delay
    unknown: dict[str, int] = {}


class Holders(msgspec.Struct, kw_only=True):
    """The sessions and runs of one process."""

    sessions: int = 0
    lost: int = 0
    renewal_age_s: float = 0.0  # the time since the oldest last renewal of a session that is not lost
    started: int = 0  # occurrences whose handler has started
    finished: int = 0
    restarted: int = 0  # occurrences whose handler was interrupted, or started a second time


class Leader(msgspec.Struct, kw_only=True):
    """The election, from the records of the replicas and of the fenced store."""

    deposed: int = 0
    writes: int = 0
    pause_s: float = 0.0  # the longest time without an accepted write


class Flood(msgspec.Struct, kw_only=True):
    calm: Calls
    excess: Calls
    cpu: float  # during the excess
    stored: int | None = None  # for triggers: the occurrences that the cluster has afterwards


class Figures(msgspec.Struct, kw_only=True):
    """The result of one phase. CPU figures are for the busiest voter, as a fraction of its quota."""

    phase: str
    load: str
    sessions: int
    sessions_lost: int
    runs_expected: int
    runs_started: int
    runs_restarted: int
    leader: Leader
    calm_after_s: float | None  # None if the cluster had not calmed down when the observation ended
    unrest: str  # the last sign that it was not calm
    relay_moves: int
    cpu_before: float  # with the open sessions as the only work
    cpu_after: float  # from the end of the excess to the end of the observation
    outage_s: float = 0.0  # from the kill of all voters until they were ready
    flood: Flood | None = None
