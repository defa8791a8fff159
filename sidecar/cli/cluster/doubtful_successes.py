"""The line of ``tenure status`` about successes that may lack work, and its table in the widest form."""

from __future__ import annotations

from sidecar.cli.jobs.progress import describe
from sidecar.cli.terminal import output
from sidecar.cli.terminal.stubs import overview_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.text import display


def print_line(target: Target, now: overview_pb2.GetOverviewResponse) -> None:
    found = now.doubtful_successes
    if found.latest:
        commands = {_explain_command(target, each) for each in found.latest}
        command = commands.pop() if len(commands) == 1 else f"tenure status --all -o wide{target.connection_flags}"
        print(display.one_line(f"{found.text}: {command}"))  # Wrapping would break the command.


def print_table(target: Target, now: overview_pb2.GetOverviewResponse) -> None:
    found = now.doubtful_successes
    if not found.latest:
        return
    output.lines(["", found.text])
    rows = [
        (f"{each.tenant}/{each.job}", times.rfc3339(each.due_wall_ms), each.text, describe(each.name, each.detail))
        for each in found.latest
    ]
    target.print_table(("job", "due", "with", "call"), rows)
    if unlisted := found.jobs_total - len({job for job, *_ in rows}):
        output.line(f"and {unlisted} more")
    output.line(_explain_command(target, found.latest[0]))


def _explain_command(target: Target, row: overview_pb2.DoubtfulSuccess) -> str:
    job = display.pasteable(f"{row.tenant}/{row.job}")
    return f"tenure explain {job} {times.rfc3339(row.due_wall_ms)}{target.connection_flags}"
