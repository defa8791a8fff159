"""Parses job files in YAML, JSON or TOML. All errors are reported together, each with its file and line.

A document has any of the lists ``jobs``, ``limits`` and ``budgets``, and a default ``tenant``. Keys that start with
``x-`` are ignored, so that they can hold YAML anchors. A job uses the API's field names of ``JobSpec``, with these
additions:

* Durations may omit ``_ms``: ``timeout: 10m`` means ``timeout_ms: 600000``.
* Times may omit ``_wall_ms``, and are then RFC 3339 or local to the schedule's zone: ``once: 2026-03-29 09:00``.
* ``schedule`` may be a shorthand instead of a mapping: ``"0 9 * * *"``, ``every 10m`` or ``manual``.
* The payload is ``payload`` (text), ``payload_json``, ``payload_base64`` or ``payload_file`` (relative to the file).
* ``labels`` and ``selector`` are mappings.

Errors that only the sidecar detects, such as conflicting policies, also get a line number: see ``Located.line_of``.
"""

from __future__ import annotations

import base64
import binascii
import json
import re
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from sidecar.files import budgets, formats, shared_limits, times, yaml_nodes
from sidecar.files.errors import FileError
from sidecar.files.job_fields import Fields, Problem, Report, forms_of, join_names, suggest_key
from sidecar.files.yaml_nodes import Entry, Items, Mapping, Node, Text, YamlError, as_list
from sidecar.text import display, durations

if TYPE_CHECKING:
    from google.protobuf.message import Message
    from tenure.v1 import budget_pb2, job_pb2, limit_pb2

    from sidecar.scheduling.schedules import Problem as ScheduleProblem

STDIN = "-"
PAYLOAD_BYTES_MAX = 65_536
# The sidecar's limits on jobs and bytes per call, and the overhead of one message, including the request id.
PART_JOBS_MAX = 1_000
PART_BYTES_MAX = 900_000
FRAME_BYTES = 64
PROBLEMS_SHOWN_MAX = 50
PAYLOADS = ("payload", "payload_json", "payload_file", "payload_base64")
OWN_KEYS = ("tenant", "name", "expected_revision")
REQUIRED = ("owner", "runbook_url", "schedule")
SECTIONS = ("jobs", "limits", "budgets")
DOCUMENT_KEYS = (*SECTIONS, "tenant")
# Interval keys that may be written directly under ``schedule``, without a nested ``interval``.
FLAT_INTERVAL = ("every", "every_ms", "anchor", "anchor_wall_ms")
# Keys of ``schedule`` and ``retry`` that may also be written at the top level of a job, as in the Python client.
BESIDE_SCHEDULE = ("zone", "dst_policy", "start", "end", "exclude")
BESIDE_RETRY = (
    "attempts_max", "retry_initial", "retry_max", "retry_multiplier_percent", "retry_jitter_percent",
    "retry_on_failure", "retry_on_timeout",
)  # fmt: skip
KINDS = ("cron", "interval", "once", "once_wall_ms", "once_after", "once_after_ms", "manual")
# Fields whose validity depends on another field. If part of a job could not be parsed, that other field may be missing,
# so errors about these fields are reported only if the value is out of range.
DEPENDENT_FIELDS = ("catch_up_max", "concurrent_max", "jitter_ms", "on_holder_loss", "retry.attempts_max")
_ENUM = re.compile(r"\b(?:DST_POLICY|MISFIRE_POLICY|OVERLAP_POLICY|HOLDER_LOSS_POLICY|DELIVERY|JOB_MODE)_([A-Z_]+)")
_MS = re.compile(r"\S*?(?P<wall>_wall)?_ms is ")
_MS_NAME = re.compile(r"\b([a-z]\w*?)(?:_wall)?_ms\b")
_NUMBER = re.compile(r"(?<![\w.])-?\d+\b")
_RANGE = re.compile(r"-?\d+ to -?\d+")


@dataclass
class Located:
    """A job definition with its location. ``lines`` maps field paths, such as ``schedule.cron``, to line numbers."""

    definition: job_pb2.JobDefinition
    file: str
    line: int
    lines: dict[str, int] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return f"{self.definition.tenant}/{self.definition.name}"

    def line_of(self, path: str) -> int:
        """Return the line number of a field, or of the nearest enclosing field that has one."""
        while path not in self.lines:
            parent, _, _ = path.rpartition(".")
            if not parent:
                break
            path = parent
        without_index, _, _ = path.partition("[")  # "limits" for "limits[2]"
        return self.lines.get(without_index, self.line)

    def at(self, path: str) -> str:
        return f"{self.file}:{self.line_of(path)}"


@dataclass
class Contents:
    jobs: list[Located]
    limits: list[limit_pb2.Limit]
    budgets: list[budget_pb2.Budget]
    tenants: set[str]  # the default tenants that documents name


def load(files: Sequence[str], tenant: str) -> Contents:
    """Load job files, where ``-`` is standard input. Raise FileError with a list of all errors."""
    found: list[Located] = []
    limits: list[limit_pb2.Limit] = []
    tenants: set[str] = set()
    has_document = False
    budgets_by_name: dict[tuple[str, str], budget_pb2.Budget] = {}
    problems: list[Problem] = []
    if files.count(STDIN) > 1:
        raise FileError("standard input can be read once: -f - is given twice")

    for file in files:
        reader = Reader(file, tenant)
        try:
            found += reader.read(content_of(file))
        except MemoryError:
            todo = "split it, or allow this command more memory"
            raise FileError(f"{file}: there is not enough memory to read it", reason="JOB_FILE", todo=todo) from None
        problems += reader.problems
        limits += reader.limits
        tenants |= reader.tenants
        has_document |= reader.has_document
        for budget, line in reader.budgets:
            first_definition = budgets_by_name.setdefault((budget.tenant, budget.name), budget)
            if first_definition is not budget:
                problems.append(Problem(budget.source, line, f"budget {budget.name} is defined twice"))

    problems += find_duplicates(found)
    if problems:
        raise_problems(problems, files)
    if not has_document:  # Unlike "jobs: []", this may be the output of a command that has failed.
        todo = "a file of jobs has 'jobs:', a list; 'tenure job show JOB -o yaml' prints one"
        raise FileError(f"no jobs in {join_names(files)}", reason="JOB_FILE", todo=todo)
    return Contents(found, limits, list(budgets_by_name.values()), tenants)


def parts_of(jobs: Sequence[Located], beside_bytes: int) -> list[list[Located]]:
    """Split jobs, in order, into as few parts as the sidecar's limits per call allow.

    ``beside_bytes`` is the size of the other data that is sent with each part.
    """
    parts: list[list[Located]] = []
    part_bytes = 0
    for job in jobs:
        job_bytes = job.definition.ByteSize() + FRAME_BYTES
        fits_last_part = parts and len(parts[-1]) < PART_JOBS_MAX and part_bytes + job_bytes <= PART_BYTES_MAX
        if not fits_last_part:
            parts.append([])
            part_bytes = beside_bytes + FRAME_BYTES
        parts[-1].append(job)
        part_bytes += job_bytes
    return parts


def label_of(file: str) -> str:
    """Return the name to use for a file in messages."""
    return "stdin" if file == STDIN else file


def content_of(file: str) -> bytes:
    """Read a file or standard input. Stop one byte beyond the size limit, so that callers can detect excess."""
    try:
        if file == STDIN:
            return sys.stdin.buffer.read(yaml_nodes.BYTES_MAX + 1)
        with Path(file).open("rb") as opened:
            return opened.read(yaml_nodes.BYTES_MAX + 1)
    except OSError as error:
        raise FileError(f"{file}: {error.strerror}") from error


def find_duplicates(jobs: Iterable[Located]) -> list[Problem]:
    first: dict[str, Located] = {}
    problems = []
    for job in jobs:
        before = first.setdefault(job.name, job)
        # A missing name is reported as an error of its own.
        if before is not job and job.definition.name:
            text = f"{job.name} is defined twice, first at {before.file}:{before.line}"
            problems.append(Problem(job.file, job.line, text))
    return problems


def raise_problems(problems: Iterable[Problem], files: Sequence[str]) -> NoReturn:
    """Raise a FileError that lists the problems, sorted by file and line."""
    order = {label_of(file): number for number, file in enumerate(files)}
    problems = sorted(problems, key=lambda problem: (order[problem.file], problem.line))
    lines = [str(problem) for problem in problems[:PROBLEMS_SHOWN_MAX]]
    if len(problems) > len(lines):
        lines.append(f"and {len(problems) - len(lines)} more")
    message = f"{display.pluralize(len(problems), 'error')}, nothing was applied"
    raise FileError("\n  ".join([message, *lines]), reason="JOB_FILE")


class Reader:
    """Parses one job file. Errors are collected in ``problems``, and values that cannot be parsed are skipped."""

    def __init__(self, file: str, tenant: str) -> None:
        self._report = Report(label_of(file))
        self._tenant = tenant
        self._directory = Path() if file == STDIN else Path(file).parent
        self.limits: list[limit_pb2.Limit] = []
        self.budgets: list[tuple[budget_pb2.Budget, int]] = []  # each budget with its line number
        self.tenants: set[str] = set()
        self.has_document = False

    @property
    def problems(self) -> list[Problem]:
        return sorted(self._report.problems, key=lambda problem: problem.line)

    def read(self, content: bytes) -> list[Located]:
        documents, parse_errors = formats.documents(content, self._report.file)
        self.has_document = bool(documents)
        for error in parse_errors:
            self._report.add(error.line, str(error))
        return [job for document in documents for job in self._read_document(document)]

    def _read_document(self, document: Node) -> list[Located]:
        """Return the jobs of one document, and add its limits and budgets to this reader's."""
        add_problem = self._report.add
        if not isinstance(document, Mapping) or document.entries.keys().isdisjoint(SECTIONS):
            found = f", not {next(iter(document.entries), '')!r:.40}" if isinstance(document, Mapping) else ""
            add_problem(document.line, f"a document is a mapping with 'jobs:', 'limits:' or 'budgets:'{found}")
            return []
        for key, entry in document.entries.items():
            if key not in DOCUMENT_KEYS and not key.startswith("x-"):
                add_problem(entry.line, f"{key!r} is not a key of a document{suggest_key(key, DOCUMENT_KEYS, {})}")

        tenant = self._tenant
        if "tenant" in document.entries:
            tenant = Fields(self._report, {}).text(document.entries["tenant"], "tenant") or tenant
            self.tenants.add(tenant)
        self.limits += shared_limits.read(self._read_section(document, "limits"), tenant, self._report)
        self.budgets += budgets.read(self._read_section(document, "budgets"), tenant, self._report)
        parsed = [self._read_job(each, tenant) for each in self._read_section(document, "jobs")]
        return [job for job in parsed if job is not None]

    def _read_section(self, document: Mapping, key: str) -> list[Node]:
        entry = document.entries.get(key)
        if entry is None or yaml_nodes.is_null(entry.value):
            return []
        if not isinstance(entry.value, Items):
            self._report.add(entry.value.line, f"{key} must be a list: each item starts with '- name: ...'")
            return []
        return entry.value.items

    def _read_job(self, node: Node, tenant: str) -> Located | None:
        """Read and validate one job. Return None only if the node is not a mapping.

        Keys with a special form are popped from ``entries`` one group at a time. The rest map directly to JobSpec.
        """
        from tenure.v1 import job_pb2

        if not isinstance(node, Mapping):
            self._report.add(node.line, "a job is a mapping: name, owner, runbook_url, schedule, ...")
            return None
        job = Located(job_pb2.JobDefinition(tenant=tenant), self._report.file, node.line)
        entries = dict(node.entries)
        problems_before = len(self._report.problems)

        self._read_identity(job, _pop_keys(entries, OWN_KEYS))
        self._read_payload(job, _pop_keys(entries, PAYLOADS))
        for key, read in (("labels", self._read_labels), ("selector", self._read_selector)):
            if key in entries:
                job.lines[key] = entries[key].line
                read(job, entries.pop(key))

        self._read_settings(job, entries)

        for key in REQUIRED:
            if key not in node.entries:
                self._report.add(node.line, f"{job.definition.name or 'this job'} has no {key}; it is required")
        self._check(job, self._report.problems[problems_before:])
        return job

    def _read_settings(self, job: Located, entries: dict[str, Entry]) -> None:
        """Read the schedule, the retry policy, and the keys that map directly to JobSpec."""
        # Some keys of ``schedule`` and ``retry`` may also be written at the top level of the job.
        top_level_schedule = _pop_keys(entries, BESIDE_SCHEDULE)
        if "schedule" in entries:
            job.lines["schedule"] = entries["schedule"].line
            self._read_schedule(job, entries.pop("schedule"), top_level_schedule)
        top_level_retry = _pop_keys(entries, BESIDE_RETRY)
        fields = Fields(self._report, job.lines)
        fields.fill(job.definition.spec, entries, path="", where="a job", elsewhere=nested_keys())
        if not top_level_retry:
            return
        inner = {key.removeprefix("retry_"): entry for key, entry in top_level_retry.items()}
        retry = job.definition.spec.retry
        nested = dict(retry.ListFields())
        beside = type(retry)()
        fields.fill(beside, inner, path="retry.", where="retry", elsewhere={})
        if twice := [field.name.removesuffix("_ms") for field, _ in beside.ListFields() if field in nested]:
            line = next(iter(inner.values())).line
            self._report.add(line, f"retry also sets {join_names(twice)}: keep only one of the two values")
        retry.MergeFrom(beside)

    def _read_identity(self, job: Located, entries: dict[str, Entry]) -> None:
        """Read the tenant, the name and the expected revision. A name of the form TENANT/NAME sets both."""
        Fields(self._report, job.lines).fill(job.definition, entries, path="", where="a job", elsewhere={})
        if "name" not in entries:
            self._report.add(job.line, "this job has no name; it is required")
        tenant, slash, name = job.definition.name.partition("/")
        if slash:
            job.definition.tenant = tenant
            job.definition.name = name

    def _read_labels(self, job: Located, entry: Entry) -> None:
        if not isinstance(entry.value, Mapping):
            self._report.add(entry.line, "labels must be a mapping of names to text")
            return
        fields = Fields(self._report, job.lines)
        for name, each in entry.value.entries.items():
            text = fields.text(each, f"label {name}")
            if text is not None:
                job.definition.spec.labels[name] = text

    def _read_selector(self, job: Located, entry: Entry) -> None:
        """Read a selector, which is either a mapping or a list of terms. Only the list form can repeat a key."""
        if isinstance(entry.value, Mapping):
            terms = list(entry.value.entries.items())
        elif isinstance(entry.value, Items):
            parsed = [self._read_term(item) for item in entry.value.items]
            terms = [term for term in parsed if term is not None]
        else:
            self._report.add(entry.line, "selector must be a mapping: agent, version, host or a label to its values")
            return
        fields = Fields(self._report, job.lines)
        for key, each in terms:
            values = [fields.text(Entry(node.line, node), f"selector {key}") for node in as_list(each.value)]
            job.definition.spec.selector.add(key=key, values=[text for text in values if text is not None])

    def _read_term(self, item: Node) -> tuple[str, Entry] | None:
        entries = item.entries if isinstance(item, Mapping) else {}
        if set(entries) != {"key", "values"}:
            self._report.add(item.line, "a term of a selector is a mapping of key and values")
            return None
        key = Fields(self._report, {}).text(entries["key"], "key")
        return None if key is None else (key, entries["values"])

    def _read_payload(self, job: Located, given: dict[str, Entry]) -> None:
        """Set the payload from the first of the payload keys in ``given``, and report any others as duplicates."""
        if not given:
            return
        key, *duplicates = given
        for duplicate in duplicates:
            self._report.add(given[duplicate].line, f"{key} and {duplicate} are the same; use only one")

        entry = given[key]
        job.lines["payload"] = entry.line
        try:
            payload = self._payload_bytes(key, entry)
        except YamlError as error:
            self._report.add(error.line, f"{key}: {error}")
            return
        if len(payload) > PAYLOAD_BYTES_MAX:
            text = f"{key} has {len(payload)} bytes or more; allowed: at most {PAYLOAD_BYTES_MAX} (a fixed limit)"
            self._report.add(entry.line, text)
        job.definition.spec.payload = payload

    def _payload_bytes(self, key: str, entry: Entry) -> bytes:
        """Return the payload that one of the keys in PAYLOADS specifies. Raise YamlError if it is invalid."""
        if key == "payload_json":
            return compact_json(yaml_nodes.value(entry.value))
        if not isinstance(entry.value, Text):
            raise YamlError(entry.line, "it must be text; payload_json takes mappings and lists")
        text = entry.value.text
        if key == "payload":
            return text.encode()
        if key == "payload_base64":
            try:
                return base64.b64decode("".join(text.split()), validate=True)
            except (binascii.Error, ValueError) as error:
                raise YamlError(entry.line, "not base64") from error
        # The key is payload_file. One byte beyond the limit lets the caller detect a file that is too large.
        try:
            with (self._directory / text).open("rb") as file:
                return file.read(PAYLOAD_BYTES_MAX + 1)
        except (OSError, ValueError) as error:
            raise YamlError(entry.line, f"{text}: {getattr(error, 'strerror', error)}") from error

    # ---- the schedule

    def _read_schedule(self, job: Located, entry: Entry, beside: dict[str, Entry]) -> None:
        """Read the schedule in either form. ``beside`` has its keys that were written at the job's top level."""
        if isinstance(entry.value, Mapping):
            for key in beside.keys() & entry.value.entries.keys():
                self._report.add(beside[key].line, f"{key} is also set under schedule; set it only once")
            self._read_schedule_mapping(job, beside | entry.value.entries)
        else:
            self._read_schedule_shorthand(job, entry)
            self._fill_schedule(job, beside, interval={})

        schedule = job.definition.spec.schedule
        if every := durations.EVERY.fullmatch(schedule.cron.strip()):
            line = job.lines["schedule.interval"] = job.line_of("schedule.cron")
            every_ms = Fields(self._report, {}).duration(Entry(line, Text(line, text=every[1])), "every")
            schedule.interval.every_ms = every_ms or 0  # None means an invalid duration, which was just reported.

    def _read_schedule_shorthand(self, job: Located, entry: Entry) -> None:
        """Read a schedule that is written as text: "manual", "every 10m", or else a cron expression."""
        fields = Fields(self._report, job.lines)
        schedule = job.definition.spec.schedule
        text = fields.plain(entry, "schedule", "a cron expression, 'every 10m', 'manual' or a mapping")
        if text is None:
            return
        if durations.is_duration(text.strip()):
            self._report.add(entry.line, f"schedule is {text!r}; did you mean 'every {text.strip()}'?")
        elif text.strip() == "manual":
            schedule.manual.SetInParent()
        else:
            schedule.cron = text

    def _read_schedule_mapping(self, job: Located, entries: dict[str, Entry]) -> None:
        """Read a schedule that is written as a mapping. It must name exactly one kind of schedule."""
        schedule = job.definition.spec.schedule
        line = job.lines["schedule"]
        interval_keys = _pop_keys(entries, FLAT_INTERVAL)
        kinds = [key for key in entries if key in KINDS]
        if interval_keys:  # Together, ``every`` and ``anchor`` count as one kind.
            kinds.append(next(iter(interval_keys)))
        if len(kinds) != 1:
            message = f"not {join_names(kinds)}" if kinds else "this one has none of them"
            self._report.add(line, f"a schedule has one of cron, every, once and manual; {message}")
            return
        # In the API, ``manual`` is an empty message. Files may write "manual: true" instead.
        manual = entries.get("manual")
        if manual is not None and isinstance(manual.value, Text):
            del entries["manual"]
            if Fields(self._report, {}).boolean(manual, "manual") is False:
                self._report.add(manual.line, "manual must be true, or be omitted")
            schedule.manual.SetInParent()
        self._fill_schedule(job, entries, interval_keys)

    def _fill_schedule(self, job: Located, entries: dict[str, Entry], interval: dict[str, Entry]) -> None:
        schedule = job.definition.spec.schedule
        # Read the zone first, because the schedule's local times depend on it. `fill` reports its errors.
        zone = Fields(Report(self._report.file), {}).text(entries["zone"], "zone") if "zone" in entries else None
        fields = Fields(self._report, job.lines, zone)
        fields.fill(schedule, entries, path="schedule.", where="a schedule", elsewhere={})
        if interval:
            fields.fill(schedule.interval, interval, path="schedule.interval.", where="a schedule", elsewhere={})

    # ---- validation with the sidecar's rules ---------------------------------------------------------------------

    def _check(self, job: Located, known: Sequence[Problem]) -> None:
        """Validate a job with the sidecar's own rules, so that all errors in a file are reported together.

        ``known`` holds the errors already reported for this job. They are not reported again in different words.
        """
        from tenure.v1 import job_pb2

        from sidecar.scheduling.schedules import problems
        from sidecar.services.calls.errors import ApiError
        from sidecar.services.calls.fields import job_name
        from sidecar.services.translate.job_specs import unchecked_schedule

        try:
            # A missing name was already reported, so check a valid stand-in.
            job_name(job.definition.name or "none")
        except ApiError as error:
            self._report.add(job.line_of("name"), error.message)

        scratch = job_pb2.JobSpec()
        scratch.CopyFrom(job.definition.spec)
        kind = scratch.schedule.WhichOneof("kind")
        schedule_problems = problems(unchecked_schedule(scratch.schedule)) if kind else []
        for each in schedule_problems:
            self._report_schedule_problem(job, each, known)
        # Substitute a valid schedule, so that the other fields can still be checked.
        if schedule_problems or not kind:
            scratch.schedule.Clear()
            scratch.schedule.cron = "0 0 1 1 *"
        if known:  # The known errors already include any missing required field.
            fill_placeholders(scratch)

        self._report_spec_errors(job, scratch, known)

    def _report_spec_errors(self, job: Located, scratch: job_pb2.JobSpec, known: Sequence[Problem]) -> None:
        """Report each invalid field of ``scratch``, a disposable copy of the job's spec, unless it is ``known``."""
        from sidecar.services.calls.errors import ApiError
        from sidecar.services.translate.job_specs import spec_of

        # spec_of raises only its first error, so clear that field and repeat. Stop if clearing it did not help.
        seen: set[str] = set()
        while True:
            try:
                spec_of(scratch, "spec")
                return
            except ApiError as error:
                path = dict(error.facts).get("field", "").removeprefix("spec.")
                if path in seen:
                    return
                seen.add(path)
                line = job.line_of(path)
                # A known error, such as a misspelled policy, can make a dependent field look invalid.
                is_out_of_range = _RANGE.fullmatch(error.facts.get("allowed", ""))
                may_follow_from_known = known and path in DEPENDENT_FIELDS and not is_out_of_range
                if not may_follow_from_known and not is_reported_at(known, line):
                    self._report.add(line, to_file_notation(error.message.replace("spec.", "")))
                clear(scratch, path)

    def _report_schedule_problem(self, job: Located, wrong: ScheduleProblem, known: Sequence[Problem]) -> None:
        """Report a problem of the schedule in the file's notation, unless its line already has an error."""
        from sidecar.services.translate.job_specs import SCHEDULE_FIELDS

        core_field, _, part = wrong.field.partition(" ")  # such as "interval_ms", or "cron minute"
        field = f"schedule.{SCHEDULE_FIELDS.get(core_field, core_field)}"
        value = wrong.value if core_field.endswith("_ms") else repr(wrong.value)
        line = job.line_of(field)
        if not is_reported_at(known, line):
            subject = f"{field} {part}".strip()
            self._report.add(line, to_file_notation(f"{subject} is {value}{wrong.explanation}"))


def _pop_keys(entries: dict[str, Entry], keys: Iterable[str]) -> dict[str, Entry]:
    """Remove the entries that have one of these keys, and return them."""
    return {key: entries.pop(key) for key in keys if key in entries}


def is_reported_at(known: Sequence[Problem], line: int) -> bool:
    return any(problem.line == line for problem in known)


def fill_placeholders(spec: job_pb2.JobSpec) -> None:
    """Fill missing required fields with placeholders, so that validation does not report them as missing again."""
    spec.owner = spec.owner or "nobody"
    spec.runbook_url = spec.runbook_url or "https://example.org/"


def clear(spec: job_pb2.JobSpec, path: str) -> None:
    """Clear an invalid field, so that validation can continue and find further errors."""
    holder: Message = spec
    dotted_path = path.partition("[")[0].partition(" ")[0]  # without an index or trailing words
    *parents, name = dotted_path.split(".")
    for each in parents:
        holder = getattr(holder, each)
    if name in holder.DESCRIPTOR.fields_by_name:
        holder.ClearField(name)


def to_file_notation(text: str) -> str:
    """Translate an error message from the API's notation to that of job files.

    ``timeout_ms is 5; allowed: 1000 to 604800000`` becomes ``timeout is 5ms; allowed: 1s to 7d``, and
    ``MISFIRE_POLICY_ALL`` becomes ``all``.
    """
    text = _ENUM.sub(lambda found: found[1].lower(), text)
    text = _format_milliseconds(text)
    text = re.sub(r"\binterval\.(?=every|anchor)", "", text)  # Files have these keys directly under ``schedule``.
    return _MS_NAME.sub(r"\1", text)  # Drop "_ms" and "_wall_ms" from field names.


def _format_milliseconds(text: str) -> str:
    """Write the numbers as durations in a text that starts with "NAME_ms is", and as times after "NAME_wall_ms is"."""
    subject = _MS.match(text)
    if subject is None:
        return text
    write = format_moment if subject["wall"] else durations.write_duration
    rest = _NUMBER.sub(lambda number: write(int(number[0])), text[subject.end() :])
    return subject[0] + rest.replace(durations.AS_WALL_MS, "").replace(durations.AS_MS, "")


def format_moment(ms: int) -> str:
    return times.rfc3339(ms) if 0 < ms <= durations.MS_MAX else str(ms)


@cache
def nested_keys() -> dict[str, str]:
    """Map the keys of a job's nested sections to the section that they belong in."""
    from tenure.v1 import job_pb2

    known = forms_of(job_pb2.JobSpec.DESCRIPTOR)
    inner = [
        ("schedule", job_pb2.Schedule.DESCRIPTOR),
        ("retry", job_pb2.RetryPolicy.DESCRIPTOR),
        ("canary", job_pb2.Canary.DESCRIPTOR),
    ]
    found: dict[str, str] = {}
    for section, message in inner:
        found |= {key: section for key in forms_of(message) if key not in known}
    return found | {"every": "schedule", "anchor": "schedule"}


def compact_json(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
