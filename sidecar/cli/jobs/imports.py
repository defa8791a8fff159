"""``tenure job import crontab`` and ``cronjob``: convert existing schedules into a job file.

The file goes to standard output. A report of what could not be converted goes to standard error.

The jobs keep their previous behaviour, or the command fails. What only the worker can provide, such as a user or a
volume, is named and is no failure. Each job is validated as 'apply' would validate it.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Annotated

from sidecar.cli.terminal import output
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import REFUSED, CliError, UsageError
from sidecar.cli.terminal.options import DEFAULT_TENANT, Json, Tenant
from sidecar.migrate.imported import Imported, Report, assign_names, file_of, validate_jobs
from sidecar.text import decoding, display

Owner = Annotated[
    str,
    Option("--owner", help="The owner of the jobs: a team or person to contact."),
]
RunbookUrl = Annotated[str, Option("--runbook-url", metavar="URL", help="The runbook for when the jobs fail.")]
Zone = Annotated[str, Option("--zone", help="The old scheduler's IANA time zone. Required if a schedule has none.")]
Prefix = Annotated[
    str,
    Option("--prefix", help="A prefix for each job name, to avoid clashes with other machines or namespaces."),
]
Out = Annotated[Path | None, Option("--out", help="Write the jobs to this file.", show_default="standard output")]


def crontab(
    file: Annotated[Path, Argument("FILE", help="A crontab, as 'crontab -l' prints it; - for standard input.")],
    owner: Owner,
    runbook_url: RunbookUrl,
    zone: Zone = "",
    user_field: Annotated[
        bool | None,
        Option(
            "--user-field/--no-user-field",
            help="The sixth field is a user, as in /etc/crontab and /etc/cron.d.",
            show_default="detect, if unambiguous",
        ),
    ] = None,
    prefix: Prefix = "",
    out: Out = None,
    tenant: Tenant = DEFAULT_TENANT,
    json: Json = False,
) -> None:
    """Convert a crontab to YAML for 'tenure job apply'. Exit with 1 if a line is dropped or changes its meaning."""
    from sidecar.migrate.crontab import read

    report = Report()
    found = read(read_text(file), str(file), tenant, owner, runbook_url, zone, report, user_field=user_field)
    finish(found, report, prefix, str(file), out, json=json)


def cronjob(
    files: Annotated[
        list[Path],
        Argument("FILE...", help="YAML, as 'kubectl get cronjobs -o yaml' prints; - for standard input."),
    ],
    owner: Owner,
    runbook_url: RunbookUrl,
    zone: Zone = "",
    prefix: Prefix = "",
    out: Out = None,
    tenant: Tenant = DEFAULT_TENANT,
    json: Json = False,
) -> None:
    """Convert Kubernetes CronJobs to YAML for 'tenure job apply', and name what their workers must have.

    Exit with 1 if a job or a container is dropped, or if it changes when, how often or what runs.
    """
    from sidecar.files.job_files import content_of, label_of
    from sidecar.migrate.cronjob import read

    report = Report()
    found: list[Imported] = []
    for file in files:
        found += read(content_of(str(file)), label_of(str(file)), tenant, owner, runbook_url, zone, report)
    finish(found, report, prefix, ", ".join(map(str, files)), out, json=json)


def read_text(file: Path) -> str:
    from sidecar.files.job_files import content_of

    try:
        return decoding.decode(content_of(str(file)))
    except decoding.EncodingError as error:
        raise UsageError(f"{file}:{error.line}: {error}") from error


def write_job_file(out: Path, text: str) -> None:
    """Write ``text`` to ``out``. An existing file is replaced only if it is empty or starts like an earlier import."""
    try:
        if _has_other_content(out):
            message = f"{out} already exists and is not an earlier import, so it was not changed"
            raise CliError(message, reason="FILE_EXISTS", todo="name another file with --out")
        out.write_text(text, encoding="utf-8")
    except OSError as error:
        raise UsageError(f"{out}: {error.strerror}") from error


def _has_other_content(path: Path) -> bool:
    """Return whether the file holds something other than an earlier import."""
    if not path.is_file() or path.stat().st_size == 0:
        return False
    with path.open("rb") as file:
        start = file.read(64 * 1024)
    return re.match(rb"(#.*\n|---|\s)*jobs:", start) is None


def finish(found: list[Imported], report: Report, prefix: str, files: str, out: Path | None, *, json: bool) -> None:
    """Name and validate the imported jobs, write the job file, and print the report. Fail if anything was lost."""
    kept = validate_jobs(assign_names(found, prefix, report), report)
    if not json:
        for line in report.lines:
            print(display.foreign(line), file=sys.stderr)
    if not kept and not report.lines:
        raise CliError(f"there is no job in {files}, only comments or nothing", reason="IMPORT")
    if not kept:
        # With --json, the report was not printed, so the error must carry it.
        todo = " ".join(report.lines) if json else "see the lines above"
        raise CliError("no job could be carried over", reason="IMPORT", todo=todo)

    text = file_of(kept)
    if out is not None:
        write_job_file(out, text)
    if json:
        output.print_json(
            {"jobs": len(kept), "not_carried_over": report.lost, "report": report.lines,
             "differences": report.differences, "yaml": text}
        )  # fmt: skip
    else:
        if out is None:
            output.print_file(text)
        print("what is different from now on:", *report.differences, sep="\n  * ", file=sys.stderr)
        lost = f", but did not carry over {display.pluralize(report.lost, 'thing')} (see above)" if report.lost else ""
        print(f"wrote {display.pluralize(len(kept), 'job')}{lost}", file=sys.stderr)
        print(f"next: tenure job apply --dry-run -f {out or 'FILE'}", file=sys.stderr)
    if report.lost:
        raise SystemExit(REFUSED)
