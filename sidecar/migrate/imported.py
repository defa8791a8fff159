"""Turns jobs imported from another scheduler into a job file, and reports what could not be carried over."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from sidecar.files import job_files, job_yaml
from sidecar.files.errors import FileError
from sidecar.text import durations

if TYPE_CHECKING:
    from tenure.v1 import job_pb2

NAME_BYTES_MAX = 128
COMMENT_CHARS_MAX = 400
NAMES_SHOWN_MAX = 5
ONLY_NEW = (
    "expected_revision: 0 means that 'apply' creates these jobs and never replaces one of the same name.",
    "To change them afterwards, edit and apply the output of 'tenure job export'.",
)


@dataclass
class Imported:
    """An imported job, with the comments to write above it in the job file."""

    definition: job_pb2.JobDefinition
    place: str
    comments: list[str] = field(default_factory=list)
    # The shell command that the job's worker should run, as one printable line.
    command: str = ""
    worker_options: str = ""
    # The variables that the worker passes on to the command, because 'ps' would show them among its arguments.
    secrets: dict[str, str] = field(default_factory=dict)
    # The job's YAML, which is set during validation.
    text: str = ""


@dataclass
class Report:
    """The messages that an import prints, in order. ``lost`` counts those about features that were not carried over."""

    lines: list[str] = field(default_factory=list)
    lost: int = 0
    # The ways in which all imported jobs behave differently than under their old scheduler.
    differences: list[str] = field(default_factory=list)

    def lose(self, place: str, text: str) -> None:
        """Report dropped work, or a change of when, how often or what runs, or of who is notified."""
        self.lost += 1
        self.lines.append(f"{place}: NOT carried over: {text}")

    def note(self, place: str, text: str) -> None:
        self.lines.append(f"{place}: {text}")

    def differ(self, *texts: str) -> None:
        """Add to ``differences``, without duplicates."""
        self.differences += [text for text in texts if text not in self.differences]


def set_schedule(schedule: job_pb2.Schedule, text: str, zone: str, place: str, report: Report) -> None:
    """Set a cron expression, or the interval of "@every 5m". ``validate_jobs`` reports an invalid one."""
    if not zone:
        message = f"{place}: the schedule has no time zone, so it used that of the old scheduler's machine"
        raise FileError(message, reason="IMPORT", todo="name that zone with --zone, such as --zone UTC")
    schedule.zone = zone
    schedule.cron = text
    if every := durations.EVERY.fullmatch(text):
        with suppress(ValueError):
            if every_ms := durations.parse_duration(every[1]):  # The job file would omit a zero.
                schedule.interval.every_ms = every_ms
                report.note(place, "@every is due at round times, not from the old start; set anchor to shift them")


def is_secret(name: str, value: str) -> bool:
    """Return whether a variable looks like a credential, which a payload must not store."""
    from tenure._base.credentials import is_credential, mask_text

    return is_credential(name) or name.upper().endswith(("_KEY", "_PASS", "_PW")) or mask_text(value) != value


def assign_names(found: list[Imported], prefix: str, report: Report) -> list[Imported]:
    """Add ``prefix`` to each job's name, and number the duplicates."""
    for each in found:
        each.definition.name = valid_name(prefix + each.definition.name)
    wanted = [each.definition.name for each in found]
    number_duplicates(found)
    names = [each.definition.name for each in found]
    numbered = [name for name, original in zip(names, wanted, strict=True) if name != original]
    if numbered:
        display = ", ".join(numbered[:NAMES_SHOWN_MAX]) + (", ..." if len(numbered) > NAMES_SHOWN_MAX else "")
        report.note("names", f"{display}: numbered in the order of the file. Give them names that say what they do")
    return found


def number_duplicates(found: list[Imported]) -> list[Imported]:
    """Number duplicate names, and mark every job as create-only.

    An imported job must not replace an existing job of the same name, which may come from another machine or namespace.
    """
    taken: set[tuple[str, str]] = set()
    numbers: dict[tuple[str, str], int] = {}  # the last number that each name has received
    for each in found:
        definition = each.definition
        base = each.definition.name
        number = numbers.get((definition.tenant, base), 1)
        while (definition.tenant, definition.name) in taken:
            number += 1
            # Shorten the name to leave space for the number.
            definition.name = f"{base[: NAME_BYTES_MAX - 8]}-{number}"
        numbers[definition.tenant, base] = number
        taken.add((definition.tenant, definition.name))
        definition.expected_revision = 0  # create-only
    return found


def validate_jobs(found: list[Imported], report: Report) -> list[Imported]:
    """Return the jobs that 'apply' would accept, and report why it would reject the others."""
    kept = []
    for each in found:
        if "\0" in each.command:
            report.lose(each.place, "its worker command: no program can receive its NUL character. Remove that")
            each.command = ""
        each.text = job_yaml.dump([job_yaml.fields_of(each.definition)])
        reader = job_files.Reader("import", each.definition.tenant)
        reader.read(f"jobs:\n{each.text}".encode())
        for problem in reader.problems:
            report.lose(each.place, f"{each.definition.name}: {problem.text}")
        if not reader.problems:
            kept.append(each)
    return kept


def file_of(found: list[Imported]) -> str:
    """Return the text of a job file for jobs that have been validated."""
    lines = ["jobs:", *(f"  # {line}" for line in ONLY_NEW)]
    for each in found:
        lines += [f"  # {format_comment(text)}" for text in each.comments]
        if each.command:
            name = f"{each.definition.tenant}/{each.definition.name}"
            env = shlex.join(["env", *map("=".join, each.secrets.items()), "tenure"]) if each.secrets else "tenure"
            lines.append(f"  # its worker: {env} worker --job {name}{each.worker_options} -- {each.command}")
        lines += [f"  {line}" if line else "" for line in each.text.splitlines()]
    return "\n".join(lines) + "\n"


def format_comment(text: str) -> str:
    """Reduce any text to one printable line of limited length."""
    display = "".join(c if c.isprintable() else " " for c in text)
    return display if len(display) <= COMMENT_CHARS_MAX else display[:COMMENT_CHARS_MAX] + "..."


def valid_name(text: str) -> str:
    """Convert arbitrary text to a valid job name."""
    kept = re.sub(r"[^A-Za-z0-9._-]", "-", text).strip("-._")
    # Leave space for the suffix that number_duplicates may add.
    return kept[: NAME_BYTES_MAX - 8].strip("-._") or "job"
