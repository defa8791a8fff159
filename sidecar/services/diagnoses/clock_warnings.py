"""The warning and the repair for a job that waits because a clock was ahead."""

from __future__ import annotations

from sidecar.core.jobs.jobs import Job
from sidecar.scheduling.ahead import waits_for_clock
from sidecar.text import display, durations


def warn_of_clock(row: Job, wall_ms: int) -> list[str]:
    if not waits_for_clock(row, wall_ms):
        return []
    return [f"it is not due until {durations.utc(row.settled_ms)}: {describe_repair(row)}"]


def describe_repair(row: Job) -> str:
    # The export comes first, because an agent does not define a deleted job again. The restart registers the
    # present definition, without which the cluster would not see the next one as a change.
    job = f"--tenant {row.tenant} {'-- ' if row.name.startswith('-') else ''}{display.quote(row.name)}"
    return (
        "a clock was ahead, or this node's is behind. Repair NTP. If the job cannot wait, recreate it, which cancels "
        f"its runs: `tenure job export {job} > clock-repair.yaml && tenure job delete --reason clock {job} && "
        "tenure job apply -f clock-repair.yaml`. If code defines the job, then restart one of its agents, or the next "
        "edit of that code is ignored"
    )
