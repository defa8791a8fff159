"""Wait for the runs and leaders that kill switches have interrupted, and report how they ended."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass

from sidecar.cli.switches.runs import fetch_runs
from sidecar.cli.terminal import calls, job_helpers, lease_helpers, output
from sidecar.cli.terminal.failures import UNKNOWN
from sidecar.cli.terminal.stubs import Channel, job_pb2, lease_pb2, switch_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.replicas import format_replica

POLL_S = 0.1


@dataclass
class KillProgress:
    """The latest state of some kill switches, and the runs that did not acknowledge them."""

    switches: list[switch_pb2.Switch]
    waited: bool
    unacknowledged: list[job_pb2.Run]
    deadline_line: str = ""

    @property
    def is_uncertain(self) -> bool:
        """True if work may still be running after the wait."""
        return self.waited and any(each.runs_left or each.runs_unacknowledged for each in self.switches)

    def lines(self, flags: str) -> list[str]:
        """Describe the combined effect of all the switches, as if they were one."""
        total = switch_pb2.Switch(effect_ms=max((each.effect_ms for each in self.switches), default=0))
        for name in ("runs_at_set", "runs_ended", "runs_unacknowledged", "runs_left"):
            setattr(total, name, sum(getattr(each, name) for each in self.switches))
        lines = effect_lines(total, self.unacknowledged, waited=self.waited, flags=flags)
        return [*lines, self.deadline_line] if self.unacknowledged else lines


async def observe(
    target: Target, channel: Channel, switches: Sequence[switch_pb2.Switch], wait_s: float | None
) -> KillProgress:
    """Wait at most ``wait_s`` for the interrupted runs to end, and fetch the latest state of the switches.

    If ``wait_s`` is None, do not wait.
    """
    effect = KillProgress(list(switches), waited=wait_s is not None, unacknowledged=[])
    if wait_s is None or not any(each.runs_at_set for each in switches):
        return effect

    # List the runs before waiting, because a run that has ended is no longer listed.
    interrupted = await fetch_interrupted_runs(target, channel, switches)
    effect.deadline_line = format_stop_deadline(interrupted)
    if left := sum(each.runs_left for each in switches):
        target.print_notice(f"  waiting for the end of {display.pluralize(left, 'run')} (Ctrl-C only stops waiting)")
        target.print_notice(effect.deadline_line)

    await _refresh_until_runs_end(target, channel, switches, wait_s)  # also updates ``effect.switches``

    if effect.is_uncertain:
        jobs = {each.job for each in switches if each.runs_left or each.runs_unacknowledged}
        suspects = [run for run in interrupted if _is_covered(run, jobs)]
        effect.unacknowledged = await find_unacknowledged(target, channel, suspects)
    return effect


async def _refresh_until_runs_end(
    target: Target, channel: Channel, switches: Sequence[switch_pb2.Switch], wait_s: float
) -> None:
    until = time.monotonic() + wait_s
    while time.monotonic() < until:
        unfinished = [each for each in switches if each.runs_left]
        if not unfinished:
            break
        await asyncio.sleep(POLL_S)
        for switch in unfinished:
            request = switch_pb2.GetSwitchRequest(switch_id=switch.switch_id, tenant=switch.tenant)
            # Update the switch in place, because the caller's KillProgress refers to the same message.
            switch.CopyFrom((await calls.send(target, request, channel)).switch)


async def await_holders(
    target: Target, channel: Channel, response: switch_pb2.SetSwitchResponse, wait_s: float | None
) -> None:
    """Wait at most ``wait_s`` for the holders of a killed lease to leave, and report those that remain."""
    key = (response.switch.tenant, response.switch.job)

    async def fetch_holders() -> list[lease_pb2.LeaseHolder]:
        found = await lease_helpers.get_lease(target, channel, *key)
        return [each for each in found.lease.holders if each.killed_by]

    holders = await fetch_holders()
    if holders and wait_s:
        target.print_notice("  waiting for the lease to be released (Ctrl-C only stops waiting)")
        until = time.monotonic() + wait_s
        while holders and time.monotonic() < until:
            await asyncio.sleep(POLL_S)
            holders = await fetch_holders()

    if target.json:
        target.print(calls.as_dict(response) | {"not_acknowledged": [], "holders": list(map(calls.as_dict, holders))})
    elif holders:
        output.line("  not released yet, so the work may still be running on:")
        output.lines(f"    {format_replica(each)}" for each in holders)
    else:
        output.line("  nobody leads now")
    # None means that the user chose not to wait, so remaining holders are expected.
    if holders and wait_s is not None:
        raise SystemExit(UNKNOWN)


async def fetch_interrupted_runs(
    target: Target, channel: Channel, switches: Sequence[switch_pb2.Switch]
) -> list[job_pb2.Run]:
    """Return the runs that the switches have interrupted. All must belong to one tenant, or to the fleet."""
    first = switches[0]
    jobs = {each.job for each in switches}
    job_filter = first.job if len(jobs) == 1 else ""  # "" lists the runs of all jobs.
    found = await fetch_runs(target, channel, first.tenant, job_filter)
    return [run for run in found if run.interrupted and _is_covered(run, jobs)]


def _is_covered(run: job_pb2.Run, switched_jobs: set[str]) -> bool:
    """Return whether a switch applies to the run. A switch of a tenant or of the fleet has an empty job name."""
    return "" in switched_jobs or run.job in switched_jobs


def format_stop_deadline(runs: list[job_pb2.Run]) -> str:
    """Return a line that states when unreachable agents will have stopped.

    The client library stops its runs before its session expires, so the latest expiry is the deadline.
    """
    until_ms = times.now_ms() + max((run.session_remaining_ms for run in runs), default=0)
    return f"  an unreachable agent stops on its own by {times.rfc3339(until_ms)}"


async def find_unacknowledged(target: Target, channel: Channel, interrupted: list[job_pb2.Run]) -> list[job_pb2.Run]:
    """Return the runs that have not acknowledged their interrupt, judging by the state of their occurrences."""
    unacknowledged = []
    for run in interrupted:
        response = await job_helpers.explain_at(target, channel, run.tenant, run.job, run.due_wall_ms)
        for occurrence in response.occurrences:
            ended_unknown = occurrence.state == job_pb2.OCCURRENCE_STATE_UNKNOWN
            still_running = occurrence.run_id == run.run_id
            if occurrence.sequence == run.sequence and (ended_unknown or still_running):
                unacknowledged.append(run)
    return unacknowledged


def effect_lines(
    switch: switch_pb2.Switch, unacknowledged: list[job_pb2.Run], *, waited: bool, flags: str = ""
) -> list[str]:
    """Describe how the runs that a kill interrupted have ended, and list those that did not acknowledge it."""
    if not switch.runs_at_set:
        return ["  no runs were in progress"]
    lines = []
    if switch.runs_ended:
        took = rounded_duration(switch.effect_ms)
        ran = display.pluralize(switch.runs_at_set, "run")
        lines.append(f"  {switch.runs_ended} of {ran} ended, the slowest after {took}")
    if switch.runs_unacknowledged:
        lines.append(
            f"  {switch.runs_unacknowledged} of them WITHOUT an acknowledgement: their work may still be running, "
            "so check their processes"
        )
    if switch.runs_left:
        still = "not ended yet" if waited else f"interrupted; to list the active runs: tenure runs --all-tenants{flags}"
        lines.append(f"  {display.pluralize(switch.runs_left, 'run')} {still}")
    for run in unacknowledged:
        who = f"{run.agent or 'an agent'} on {run.host or 'an unknown host'}, session {run.session_id}"
        lines.append(f"    {run.tenant}/{run.job} {run.run_id}: {who}")
    return lines
