"""``tenure migrate report``: checks whether the old scheduler and the old locks can be switched off."""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Any

from sidecar.cli.migrate import dual_locks
from sidecar.cli.terminal import calls, job_helpers, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import REFUSED, UsageError
from sidecar.cli.terminal.options import duration
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.text import display

if TYPE_CHECKING:
    from tenure.v1 import job_pb2

    from sidecar.migrate.pairing import Comparison, Span

Starts = dict[tuple[str, str], list[int]]


@calling
async def report(
    target: Target,
    file: Annotated[
        str, Argument("FILE", help="Lines of NAME,TIME from the old scheduler; - for standard input.")
    ] = "",
    only: Annotated[list[str] | None, Option("--job", metavar="JOB", help="Compare only this job.")] = None,
    zone: Annotated[str, Option("--zone", help="Time zone for times without an offset.")] = "",
    since: Annotated[str, Option("--since", metavar="TIME", help="Ignore starts before this time.")] = "",
    tolerance: Annotated[float, duration("--tolerance", help="How far a start may be from its due time.")] = 60.0,
    needed: Annotated[float, duration("--for", help="How long both sides must agree.", show_default="7d")] = 604_800.0,
    redis: dual_locks.Redis = "",
    limit: Annotated[int, Option("--limit", min=0, help="Rows for each job, differences first; 0 shows all.")] = 20,
    check: Annotated[bool, Option("--check", help="Exit with 1 unless every job and lock is ready.")] = False,
) -> None:
    """Compare shadow jobs with the old scheduler's runs, and report whether it can be switched off.

    Commas, semicolons, tabs or | separate the file's columns. A header row allows any order: job, name or task;
    started, start_time, timestamp or time; and optionally date and tenant. Other columns are ignored.

    Also warns about jobs and locks that have been in shadow, canary or dual-lock mode for more than 30 days.
    """
    from tenure.v1 import job_pb2

    from sidecar.migrate.pairing import Comparison
    from sidecar.services.translate.job_specs import FLAG_AGE_MAX_MS

    starts, span = _read(target, file, zone, since, tolerance) if file else ({}, None)
    chosen = {job_helpers.split_name(target, name) for name in only or ()}
    jobs: dict[tuple[str, str], job_pb2.Job] = {}
    verdicts = []
    async with target.channel() as channel:
        # Jobs are keyed by (tenant, name). Without --job, compare those in the file and those in shadow mode.
        tenants = {tenant for tenant, _ in chosen or starts}
        for tenant in sorted(tenants) or [target.tenant]:
            listed = await calls.fetch_all(target, job_pb2.ListJobsRequest(tenant=tenant), "jobs", channel)
            jobs |= {(job.tenant, job.name): job for job in listed}
        shadows = {key for key, job in jobs.items() if _mode(job) == "shadow"}
        compared = chosen or (starts.keys() | shadows)
        for key in sorted(compared):
            tenant, name = key
            comparison = None
            if key in jobs and span is not None:
                request = job_pb2.ListOccurrencesRequest(tenant=tenant, job=name)
                history = await calls.fetch_all(target, request, "occurrences", channel)
                kept = await calls.send(target, job_pb2.ListJobRevisionsRequest(tenant=tenant, name=name), channel)
                comparison = Comparison(jobs[key], history, starts.get(key, ()), span, kept.revisions)
            verdicts.append(_verdict("/".join(key), jobs.get(key), comparison, round(needed * 1_000)))

    month = timedelta(milliseconds=FLAG_AGE_MAX_MS)
    locks, warnings = dual_locks.report(redis, timedelta(seconds=needed), month) if redis else ([], [])
    warnings += [
        f"{job.tenant}/{job.name}: it has been in {_mode(job)} mode for {job.flag_age_ms // times.DAY_MS} days; "
        "finish the change-over, or undo it"
        for job in jobs.values()
        if job.flag_age_ms > FLAG_AGE_MAX_MS
    ]
    # If Redis has no record of a lock, there is no evidence that the old locks can go.
    lacks_locks = bool(redis) and not locks
    ready = all(each["ready"] for each in verdicts + locks) and not lacks_locks

    if target.json:
        target.print({"ready": ready, "jobs": verdicts, "locks": locks, "warnings": warnings})
    else:
        for verdict in verdicts:
            _print_job(target, verdict, limit)
        output.lines(f"lock {lock['lock']}: {lock['verdict']}" for lock in locks)
        output.lines(f"warning: {warning}" for warning in warnings)
        output.line(_conclusion(verdicts))
    if check and not ready:
        raise SystemExit(REFUSED)


def _read(target: Target, file: str, zone: str, since: str, tolerance: float) -> tuple[Starts, Span]:
    """Read the old scheduler's file. Return each job's start times, and the span of time to compare."""
    from sidecar.migrate import old_runs
    from sidecar.migrate.pairing import Span

    job_helpers.parse_time("12:00", zone, "--zone")  # Reject an unknown zone once, rather than on every line.
    since_ms = job_helpers.parse_time(since, zone, "--since") if since else 0
    found = old_runs.read(file, zone or None)
    first = min(map(min, found.values()))
    last = max(map(max, found.values()))
    if since_ms > last:
        message = f"the file ends at {times.rfc3339(last)}, before --since"
        raise UsageError(message, todo="export the old scheduler's starts again")
    starts: Starts = defaultdict(list)
    for name, moments in found.items():
        if max(moments) >= since_ms:
            starts[job_helpers.split_name(target, name)] += moments
    return starts, Span(max(first, since_ms), last, round(tolerance * 1_000))


def _mode(job: job_pb2.Job) -> str:
    mode = display.enum(job.spec, "mode")
    return "canary" if mode == "live" and job.spec.HasField("canary") else mode


def _verdict(name: str, job: job_pb2.Job | None, comparison: Comparison | None, needed_ms: int) -> dict[str, Any]:
    """Return one job's part of the JSON report: whether it is ready, why not, and the compared due times."""
    if job is None:
        obstacles = ["Tenure has no such job: create it in shadow mode, or correct the name"]
    elif comparison is None:
        obstacles = ["nothing was compared: name a FILE with the old scheduler's starts"]
    else:
        obstacles = comparison.obstacles(needed_ms)
    compared = comparison.rows if comparison else ()
    rows = [
        {
            "due_time": row.due_ms and times.rfc3339(row.due_ms),
            "tenure": row.tenure,
            "old_time": row.old_ms and times.rfc3339(row.old_ms),
            "difference": row.difference,
        }
        for row in compared
    ]
    mode = None if job is None else _mode(job)
    return {"job": name, "mode": mode, "ready": not obstacles, "obstacles": obstacles, "rows": rows}


def _print_job(target: Target, verdict: dict[str, Any], limit: int) -> None:
    """Print a job's verdict, and up to ``limit`` rows in time order. Prefer differences, then the latest rows."""
    output.line(f"{verdict['job']}: {_describe_readiness(verdict)}")
    output.lines(f"  * {each}" for each in verdict["obstacles"])

    rows = verdict["rows"]
    if rows:
        agreeing = [place for place, row in enumerate(rows) if not row["difference"]]
        differing = [place for place, row in enumerate(rows) if row["difference"]]
        places = agreeing + differing
        if limit:
            places = places[-limit:]
        cells = ([cell or "-" for cell in rows[place].values()] for place in sorted(places))
        target.print_table(("DUE", "TENURE", "OLD SCHEDULER", "DIFFERENCE"), cells)
        if len(places) < len(rows):
            output.line(f"and {len(rows) - len(places)} more; --limit 0 shows all")
    output.line("")


def _describe_readiness(verdict: dict[str, Any]) -> str:
    from sidecar.migrate.pairing import NO_RECORD

    rows = verdict["rows"]
    if verdict["obstacles"]:
        return "not ready"
    if verdict["mode"] == "shadow":
        return f"ready; all {len(rows)} due times agree" if rows else "ready; it was not due in either scheduler"
    if not rows:
        return "live"
    # A live job has rows only for work that both schedulers ran, or may have.
    ran = "may have run" if any(row["tenure"] == NO_RECORD for row in rows) else "ran"
    return f"live, and {display.pluralize(len(rows), 'due time')} {ran} TWICE: remove it from the old scheduler now"


def _conclusion(verdicts: list[dict[str, Any]]) -> str:
    ready = sum(verdict["ready"] for verdict in verdicts)
    if ready < len(verdicts):
        return f"keep the old scheduler: {ready} of {display.pluralize(len(verdicts), 'job')} ready"
    if any(verdict["mode"] == "shadow" for verdict in verdicts):
        return "you can switch the old scheduler off; then export the jobs, and apply them with 'mode: live'"
    return "you can switch the old scheduler off" if verdicts else "no job is in shadow mode"
