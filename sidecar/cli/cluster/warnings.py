"""The lines of ``tenure status`` that warn about nodes, limits and schedules."""

from __future__ import annotations

from collections.abc import Iterator

from sidecar.cli.terminal.stubs import cluster_pb2, overview_pb2
from sidecar.text.durations import rounded_duration

NEARLY_FULL = 0.8
# The delay between a due time and its Raft log entry is shown only above this value. A smaller delay is normal.
SCHEDULE_LAG_SHOWN_MS = 2_000


def list_warnings(status: cluster_pb2.GetStatusResponse, now: overview_pb2.GetOverviewResponse) -> Iterator[str]:
    of_nodes = (each for node in now.nodes for each in node.warnings)
    # Warnings from two calls could name one disk twice, with different figures.
    of_cluster = now.status.warnings or status.warnings
    for warning in dict.fromkeys((*of_cluster, *of_nodes)):
        yield f"WARNING   {warning}"
    for limit in now.limits:
        if limit.limit == "elections":
            scope = f"tenant {limit.tenant}" if limit.tenant else "the cluster"
            yield (
                f"WARNING   {scope} has {limit.used} of at most {limit.of} elections, and further leaders get no "
                "checkpoint and no alerts. Retire unused elections: see `tenure lease retire --help`"
            )
        elif limit.used > NEARLY_FULL * limit.of:
            most = f", most of it by {limit.tenant}" if limit.tenant else ""
            yield f"WARNING   the limit of {limit.limit} is {100 * limit.used // limit.of} % full{most}"


def list_schedule_warnings(now: cluster_pb2.GetStatusResponse) -> Iterator[str]:
    if now.schedule_held_reason:
        yield f"schedules HELD BACK: {now.schedule_held_reason}"
    elif now.schedule_lag_ms > SCHEDULE_LAG_SHOWN_MS:
        yield f"schedules {rounded_duration(now.schedule_lag_ms)} behind"
    if now.cluster_tzdata_version and now.tzdata_version != now.cluster_tzdata_version:
        yield f"zones     this node has tzdata {now.tzdata_version}, the cluster uses {now.cluster_tzdata_version}"
