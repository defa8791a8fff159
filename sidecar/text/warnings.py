"""Collects the warnings of ``tenure status`` and the dashboard.

The sidecar sends this list in its overview. The CLI builds it itself only if it gets no overview.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from sidecar.text.display import pluralize
from sidecar.text.durations import rounded_duration

if TYPE_CHECKING:
    from tenure.v1.cluster_pb2 import GetStatusResponse
    from tenure.v1.overview_pb2 import LimitUse, NodeSummary

NEARLY_FULL = 0.8
LIMITS_SHOWN_MAX = 10
_LIVE_ADVICE = (
    "Add memory, or free it: let queued triggers run, continue held and failed occurrences or give them up, and settle "
    "keys in doubt. If you have set {}, raise that too."
)
# For each limit that can reject new keys: what is full, and the remedy.
KEY_LIMITS = {
    "record_disk_bytes": (
        "the share of the smallest voter's disk for stored keys",
        "Enlarge the smallest voter's volume, or free space on it, and start any voter that is down. Keys get only "
        "about a third of that space, because a catch-up needs a second copy.",
    ),
    "records": ("limits_records_max", "Raise or remove that setting on every node."),
    "record_bytes": ("limits_record_bytes_max", "Raise or remove that setting on every node."),
    "live_records": ("the limit on unfinished keys and effects", _LIVE_ADVICE.format("limits_records_max")),
    "live_record_bytes": ("the memory for unfinished keys and effects", _LIVE_ADVICE.format("limits_record_bytes_max")),
}
# The delay between a due time and its Raft log entry is shown only above this value. A smaller delay is normal.
SCHEDULE_LAG_SHOWN_MS = 2_000


def list_warnings(status: GetStatusResponse, nodes: Iterable[NodeSummary], limits: Iterable[LimitUse]) -> list[str]:
    found = (
        *_warn_of_node(status),
        *status.warnings,
        *_list_peer_warnings(status, nodes),
    )
    return list(dict.fromkeys((*found, *_warn_of_limits(limits))))


def rejects_keys(kind: str, used: int, limit: int) -> bool:
    return kind in KEY_LIMITS and used >= limit


def is_problem(limit: LimitUse) -> bool:
    """Return whether a limit is listed as a problem instead of a warning, because it rejects something."""
    return bool(limit.turned_away) or rejects_keys(limit.limit, limit.used, limit.of)


def warn_of_paused_scheduling(reason: str) -> str:
    return f"scheduling is paused: {reason}"


def warn_of_zone_rules(own: str, of_cluster: str) -> str:
    return (
        f"this node has time-zone rules {own}, but the cluster computes due times with {of_cluster}. "
        "Install the same tzdata on every node"
    )


def _warn_of_node(status: GetStatusResponse) -> Iterator[str]:
    """Yield the warnings that follow from the status's fields, which a caller in one tenant also gets."""
    if status.schedule_held_reason:
        yield warn_of_paused_scheduling(status.schedule_held_reason)
    elif status.schedule_lag_ms > SCHEDULE_LAG_SHOWN_MS:
        yield f"schedules are {rounded_duration(status.schedule_lag_ms)} behind"
    if status.cluster_tzdata_version not in ("", status.tzdata_version):
        yield warn_of_zone_rules(status.tzdata_version, status.cluster_tzdata_version)
    if status.open_access:
        yield f"{status.open_access}; docs/operate/access.md explains how to set up roles"


def _list_peer_warnings(status: GetStatusResponse, nodes: Iterable[NodeSummary]) -> list[str]:
    """Return the warnings that only other nodes have, each after the names of those nodes."""
    reporters: dict[str, list[str]] = {}
    for node in nodes:
        for warning in node.warnings:
            # A health report has only the start of a long warning.
            if node.node_id != status.node_id and not any(each.startswith(warning) for each in status.warnings):
                reporters.setdefault(warning, []).append(node.node_id)
    return [f"{', '.join(names)}: {warning}" for warning, names in reporters.items()]


def _warn_of_limits(limits: Iterable[LimitUse]) -> Iterator[str]:
    nearly_full = [limit for limit in limits if limit.used > NEARLY_FULL * limit.of and not is_problem(limit)]
    yield from (_warn_of_limit(limit) for limit in nearly_full[:LIMITS_SHOWN_MAX])
    if rest := nearly_full[LIMITS_SHOWN_MAX:]:
        yield f"and {pluralize(len(rest), 'more limit')}: `tenure tenant ls`"


def _warn_of_limit(limit: LimitUse) -> str:
    scope = f"tenant {limit.tenant}" if limit.tenant else "the cluster"
    retire = "retire unused elections: see `tenure lease retire --help`"
    if limit.limit == "elections":
        return (
            f"{scope} has {limit.used:,} of at most {limit.of:,} elections, and leaders beyond that get no "
            f"checkpoint and no alerts. To make space, {retire}"
        )
    percent = 100 * limit.used // max(1, limit.of)
    if limit.limit == "checkpoint_bytes":
        return f"{scope} uses {percent} % of its space for leaders' checkpoints. Store smaller ones, or {retire}"
    if limit.quota:
        is_fixed = not limit.tenant or limit.limit in ("budgets", "shared_limits")
        remedy = "remove those that are unused" if is_fixed else "see docs/operate/access.md#tenant-quotas"
        return f"{scope} uses {percent} % of its quota of {limit.limit}; {remedy}"
    most = f", most of it by tenant {limit.tenant}" if limit.tenant else ""
    guide = "docs/operate/runbook-sidecars.md#memory-and-disk"
    if limit.limit in KEY_LIMITS:
        return f"{KEY_LIMITS[limit.limit][0]} is {percent} % full{most}. At 100 %, new keys are rejected; see {guide}"
    return f"the limit of {limit.limit} is {percent} % full{most}; see {guide}"
