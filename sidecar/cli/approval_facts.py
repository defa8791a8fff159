"""Formats the facts of an approval request for the terminal."""

from __future__ import annotations

from collections.abc import Iterator

from sidecar.cli.terminal.job_helpers import format_cost, label
from sidecar.cli.terminal.stubs import approval_pb2
from sidecar.text import display


def fact_lines(approval: approval_pb2.Approval, flags: str) -> Iterator[str]:
    """Yield one line per fact. Users' text is escaped to one line, so that it cannot pose as another fact."""
    is_action = bool(approval.function)  # one call within a run, as opposed to a whole occurrence
    if is_action:
        yield f"{label('function')}{display.one_line(approval.function)}"
        yield f"{label('arguments')}{display.one_line(approval.arguments)}"
    for warning in approval.warnings:
        yield f"{label('WARNING')}{warning}"

    yield from _requester_lines(approval)
    yield from _diff_lines(approval)

    if approval.payload_size_bytes:
        yield f"{label('payload')}{approval.payload_size_bytes:,} bytes: {display.one_line(approval.payload_text)}"
    elif approval.payload_differs:
        yield f"{label('payload')}empty"
    if not is_action:
        yield f"{label('estimate')}{format_cost(approval.estimate) if approval.HasField('estimate') else 'not known'}"
    if approval.shortened:
        yield "  Some facts are shortened. To see all of them:"
        yield f"tenure approval show {display.quote(f'{approval.tenant}/{approval.approval_id}')}{flags}"


def _requester_lines(approval: approval_pb2.Approval) -> Iterator[str]:
    """Name who triggered the occurrence, and who changed the job."""
    if approval.HasField("triggered_by"):
        yield f"{label('trigger')}{_describe_requester(approval.triggered_by)}"
    for each in approval.changed_by:
        yield f"{label('change')}revision {each.job_revision} {_describe_requester(each)}"
    if approval.revisions_omitted:
        yield f"{label('change')}and {display.pluralize(approval.revisions_omitted, 'revision')} in between"


def _diff_lines(approval: approval_pb2.Approval) -> Iterator[str]:
    """Describe how the job differs from its last approved revision."""
    if approval.approved_revision:
        same = "" if approval.changes else ": no difference"
        yield f"{label('diff')}from approved revision {approval.approved_revision} to {approval.job_revision}{same}"
    for change in approval.changes:
        yield f"{label('diff')}{change.field}: {_quote(change.before)} -> {_quote(change.after)}"
    if approval.changes_omitted:
        yield f"{label('diff')}and {display.pluralize(approval.changes_omitted, 'more field')}"


def _describe_requester(who: approval_pb2.Requester) -> str:
    identity = display.author(who.identity, "") or "an unrecorded identity"
    reason = f", reason {_quote(who.reason)}" if who.reason else ""
    return f"by {identity} (unverified name {_quote(who.unverified_actor)}){reason}"


def _quote(text: str) -> str:
    return display.as_json(text) if text else "(none)"
