"""Writes job definitions as YAML that ``tenure job apply`` can read. Fields that are set appear in API order."""

from __future__ import annotations

import base64
import difflib
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any

from sidecar.files import budgets, shared_limits, times, yaml_nodes
from sidecar.files.job_fields import format_enum
from sidecar.text import decoding, durations
from sidecar.text.redacted import HIDDEN, HIDDEN_CHANGED, hide_url, is_placeholder

if TYPE_CHECKING:
    from google.protobuf.descriptor import FieldDescriptor
    from google.protobuf.message import Message
    from tenure.v1 import budget_pb2, job_pb2, limit_pb2

# Defaults of buffer_max and concurrent_max. They are omitted unless the job's overlap policy uses them.
BUFFER_DEFAULT = 100
CONCURRENT_DEFAULT = 1

# YAML treats these characters as line breaks, so they must be escaped.
LINE_ENDS = frozenset("\r\x85\u2028\u2029")
# Text that needs no quotes, unless it is one of the words in NOT_TEXT.
_PLAIN = re.compile(r"[A-Za-z/][\w/.@+%*,-]*(?:(?::|=|://| )[\w/.@+%*,-]+)*", re.ASCII)
PLAIN_MAX = 100
# Invisible characters and controls of text direction. Zero-width joiners are not included, because some writing systems
# and emoji need them.
_INVISIBLE = re.compile("[\u00ad\u061c\u180e\u200b\u200e\u200f\u202a-\u202e\u2060-\u206f\ufeff]")
NOT_TEXT = frozenset(("y", "n", "yes", "no", "on", "off", "true", "false", "null"))


def file_of(
    jobs: Iterable[job_pb2.JobDefinition],
    covering: Sequence[budget_pb2.Budget] = (),
    limits: Sequence[limit_pb2.Limit] = (),
) -> str:
    """Return the text of a job file with these jobs, budgets and limits."""
    document: dict[str, Any] = {}
    if covering:
        document["budgets"] = [budgets.fields_of(each) for each in covering]
    if limits:
        document["limits"] = [shared_limits.fields_of(each) for each in limits]
    document["jobs"] = [fields_of(job) for job in jobs]
    return dump(document)


def fields_of(job: job_pb2.JobDefinition) -> dict[str, Any]:
    own: dict[str, Any] = {"tenant": job.tenant, "name": job.name}
    if job.HasField("expected_revision"):
        own["expected_revision"] = job.expected_revision
    return own | spec_fields(job.spec)


def spec_fields(spec: job_pb2.JobSpec) -> dict[str, Any]:
    """Return the fields of a job specification in the form that a job file uses."""
    from tenure.v1 import job_pb2

    result: dict[str, Any] = {}
    for described in spec.DESCRIPTOR.fields:
        name: str = described.name
        if name == "schedule":
            result[name] = schedule_fields(spec.schedule)
        elif name == "payload":
            result |= payload_fields(spec.payload)
        elif name == "labels":
            if spec.labels:
                result[name] = dict(sorted(spec.labels.items()))
        elif name == "selector":
            if spec.selector:
                result[name] = selector_fields(spec.selector)
        else:
            result |= field_of(spec, described)

    # Omit a default that the job's overlap policy does not use.
    if spec.buffer_max == BUFFER_DEFAULT and spec.overlap_policy != job_pb2.OVERLAP_POLICY_BUFFER_ALL:
        result.pop("buffer_max", None)
    if spec.concurrent_max == CONCURRENT_DEFAULT and spec.overlap_policy != job_pb2.OVERLAP_POLICY_ALLOW:
        result.pop("concurrent_max", None)
    return result


def schedule_fields(schedule: job_pb2.Schedule) -> Any:
    """Return a schedule as a job file has it. The keys of an interval move up, directly under ``schedule``."""
    result = _message_fields(schedule)
    if schedule.HasField("manual"):
        result["manual"] = True
    if schedule.HasField("interval"):
        result = result.pop("interval") | result
    return result


def selector_fields(terms: Sequence[job_pb2.SelectorTerm]) -> Any:
    """Return a selector as a mapping, or as a list of terms if a key repeats."""
    if len({term.key for term in terms}) < len(terms):
        return [{"key": term.key, "values": list(term.values)} for term in terms]
    return {term.key: list(term.values) for term in terms}


def payload_fields(payload: bytes) -> dict[str, Any]:
    """Return the payload in the most readable form that parses back to the same bytes."""
    import json

    from sidecar.files.job_files import compact_json

    if not payload:
        return {}
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        return {"payload_base64": base64.b64encode(payload).decode()}
    if text.startswith(("{", "[")):
        # The text may be no JSON, or be too large or too deeply nested to be read back.
        with suppress(ValueError, RecursionError, IndexError):
            parsed = json.loads(text)
            # Spacing or the spelling of numbers may not survive the round trip.
            if compact_json(_write_and_read_back(parsed)) == payload:
                return {"payload_json": parsed}
    return {"payload": text}


def _write_and_read_back(payload: Any) -> Any:
    """Return the value that a job file's reader gets if ``payload`` is written as ``payload_json``."""
    documents, _ = yaml_nodes.parse(dump({"payload_json": payload}))
    document = documents[0]
    assert isinstance(document, yaml_nodes.Mapping)
    return yaml_nodes.value(document.entries["payload_json"].value)


def _message_fields(message: Any) -> dict[str, Any]:
    """Return the fields that are set in a protobuf message, each under its shortest key."""
    result: dict[str, Any] = {}
    for described in message.DESCRIPTOR.fields:
        result |= field_of(message, described)
    return result


def field_of(message: Message, described: FieldDescriptor) -> dict[str, Any]:
    """Return a field under its shortest key, or {} if it is not set."""
    name: str = described.name
    value = getattr(message, name)
    is_set = message.HasField(name) if described.has_presence else value
    if not is_set:
        return {}
    if described.is_repeated:
        return {name: list(value)}
    if described.message_type is not None:
        return {name: _message_fields(value)}
    if described.enum_type is not None:
        return {name: format_enum(described.enum_type, value)}
    if name.endswith("_wall_ms"):
        return {name.removesuffix("_wall_ms"): times.rfc3339(value)} if value > 0 else {name: value}
    if name.endswith("_ms"):
        return {name.removesuffix("_ms"): durations.write_duration(value)} if value >= 0 else {name: value}
    return {name: value}


def dump(value: Any) -> str:
    """Serialize a value to YAML. The output matches PyYAML's, but plain text is written ten times as fast."""
    return "\n".join(_lines(value)) + "\n"


def _lines(value: Any) -> list[str]:
    """Return the YAML lines of a value. Nesting, plain text and integers are written here, the rest by PyYAML."""
    if not _has_children(value):
        return _dump_with_pyyaml(value)
    if isinstance(value, list):
        return [line for item in value for line in _list_item_lines(item)]
    if all(isinstance(key, str) and _is_plain(key) for key in value):
        return [line for key, item in value.items() for line in _entry_lines(key, item)]
    return _dump_with_pyyaml(value)


def _has_children(value: object) -> bool:
    return bool(value) and isinstance(value, dict | list)


def _list_item_lines(item: Any) -> list[str]:
    if not _has_children(item):
        return _dump_with_pyyaml([item])
    first, *others = _lines(item)
    return [f"- {first}", *_indent(others)]


def _entry_lines(key: str, value: Any) -> list[str]:
    is_plain_text = isinstance(value, str) and _is_plain(value)
    is_integer = type(value) is int  # not a boolean, which Python and YAML spell differently
    if is_plain_text or is_integer:
        return [f"{key}: {value}"]
    if _has_children(value):
        return [f"{key}:", *_indent(_lines(value))]
    # Dump the value under the dummy key "k", then put the real key in its place.
    first, *others = _dump_with_pyyaml({"k": value})
    return [key + first.removeprefix("k"), *others]


def _indent(lines: list[str]) -> list[str]:
    return [f"  {line}" if line else "" for line in lines]


def _is_plain(text: str) -> bool:
    """Return True if the text certainly needs no quotes, because YAML cannot read it as a number, date or boolean."""
    return len(text) <= PLAIN_MAX and _PLAIN.fullmatch(text) is not None and text.lower() not in NOT_TEXT


def _dump_with_pyyaml(value: Any) -> list[str]:
    import yaml

    text = yaml.dump(value, Dumper=_dumper(), sort_keys=False, allow_unicode=True, width=100_000)
    # Write invisible characters as escapes. They occur only in double-quoted strings here, where YAML decodes escapes.
    text = _INVISIBLE.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
    # PyYAML may end the document with a line "...", which must not appear in the middle of the file.
    return text.removesuffix("\n").removesuffix("\n...").split("\n")


@cache
def _dumper() -> Any:
    import yaml

    class Dumper(yaml.SafeDumper):
        """A dumper that indents lists and writes multi-line text as block scalars."""

        def increase_indent(self, flow: bool = False, indentless: bool = False) -> None:
            super().increase_indent(flow, indentless=False)

        def ignore_aliases(self, data: Any) -> bool:
            return True

    def text(dumper: yaml.SafeDumper, data: str) -> yaml.ScalarNode:
        style = None
        if LINE_ENDS.intersection(data) or _INVISIBLE.search(data):
            style = '"'  # Only double quotes allow escapes.
        elif "\n" in data:
            style = "|"
        elif decoding.in_quotes(data):  # the parser rejects unquoted text in typographic quotes
            style = "'"
        return dumper.represent_scalar("tag:yaml.org,2002:str", data, style=style)

    Dumper.add_representer(str, text)
    return Dumper


def diff(before: str, after: str, name: str, old: str, new: str) -> list[str]:
    """Return the lines of a unified diff, or [] if the texts are equal."""
    made = difflib.unified_diff(
        before.splitlines(), after.splitlines(), f"{name} ({old})", f"{name} ({new})", lineterm=""
    )
    return list(made)


def spec_diff(name: str, before: job_pb2.JobSpec, after: job_pb2.JobSpec, old: str, new: str) -> list[str]:
    """Return the diff of two job specifications.

    Of payloads and webhook URLs, it shows only whether they are present or have changed, because diffs get shared.
    """
    before_text = dump(spec_fields(without_secrets(before)))
    after_text = dump(spec_fields(without_secrets(after, before)))
    return diff(before_text, after_text, name, old, new)


def without_secrets(spec: job_pb2.JobSpec, before: job_pb2.JobSpec | None = None) -> job_pb2.JobSpec:
    """Return a copy with placeholders for the payload and webhook URLs. They show which differ from ``before``."""
    copy = type(spec)()
    copy.CopyFrom(spec)
    earlier_values = {name: getattr(message, name) for message, name in _secret_fields(before or spec)}
    for message, name in _secret_fields(copy):
        value = getattr(message, name)
        if not value:
            continue
        has_changed = earlier_values[name] and earlier_values[name] != value
        placeholder = HIDDEN_CHANGED if has_changed else HIDDEN
        hidden = placeholder.encode() if name == "payload" else hide_url(value, placeholder)
        setattr(message, name, hidden)
    return copy


def has_placeholders(spec: job_pb2.JobSpec) -> bool:
    """Return whether a specification was redacted."""
    return any(is_placeholder(getattr(message, name)) for message, name in _secret_fields(spec))


def _secret_fields(spec: job_pb2.JobSpec) -> list[tuple[Message, str]]:
    """Return (message, field name) for the payload and for each field that can hold a webhook URL."""
    return [
        *((spec, name) for name in ("payload", "on_failure", "on_missed", "on_recovery")),
        (spec.approval, "notify"),
    ]
