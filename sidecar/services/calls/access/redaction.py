"""Removes secrets from responses to viewers, according to the table in visibility.py.

Every unary response and every message of a server stream passes through ``for_caller``. Session streams do not: they
need the agent role, and contain no sentences with marks.

A *sentence* is a text in which marks enclose the secret parts. Viewers get it without those parts, and other callers
without the marks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import cache, partial
from typing import Any, TypeVar, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from tenure.v1 import approval_pb2, audit_pb2, dedup_pb2, job_pb2, overview_pb2, watch_pb2

from sidecar.core.kernel.events import RECORD_KINDS
from sidecar.services.calls.access.secret_text import conceal, mark_stored, reveal
from sidecar.services.calls.access.visibility import Visibility, text_fields, visibility_of
from sidecar.text.redacted import HIDDEN, hide_url

M = TypeVar("M", bound=Message)
HideKey = Callable[[str, str], str]  # takes a key and its tenant, or "" for that of the call
Rewrite = Callable[[Message, FieldDescriptor, Any, str], Any]  # takes a field's value and its tenant
SLOW_BYTES = 50_000

# Recent overviews as (original, is for a viewer, result). An overview is large and all open dashboards share it, so it
# is rewritten only once.
_overviews: deque[tuple[Message, bool, Message]] = deque(maxlen=20)


def is_slow_to_redact(message: Message, *, is_viewer: bool) -> bool:
    """Return whether ``for_caller`` could take so long that it should run in a thread."""
    return (is_viewer or _has_sentences(message.DESCRIPTOR)) and message.ByteSize() > SLOW_BYTES


def for_caller(message: M, hide_key: HideKey, *, is_viewer: bool) -> M:
    """Return a response as the caller may read it. The original may be shared, so it stays unchanged."""
    if not is_viewer and not _has_sentences(message.DESCRIPTOR):
        return message
    # Many callers get the same overview, so its rewritten copies are cached.
    for original, for_viewer, result in tuple(_overviews):  # Another thread may add one.
        if original is message and for_viewer == is_viewer:
            return cast(M, result)
    copy = type(message)()
    copy.CopyFrom(message)
    _rewrite(copy, partial(_hide, hide_key) if is_viewer else _show, tenant="")
    if isinstance(message, overview_pb2.GetOverviewResponse):
        _overviews.append((message, is_viewer, copy))
    return copy


@cache
def _has_sentences(kind: Descriptor) -> bool:
    """Return whether a message type, or one nested in it, has a field that can contain marked secrets."""
    return any(visibility_of(field) is Visibility.SENTENCE for field in text_fields(kind))


def _rewrite(message: Message, rewrite: Rewrite, tenant: str) -> None:
    """Rewrite every text in a message and in its nested messages, in place."""
    is_for_viewer = rewrite is not _show
    tenant = getattr(message, "tenant", "") or tenant
    for field, value in message.ListFields():
        if field.message_type is None:  # a scalar, or a list of them
            is_text = field.type in (field.TYPE_STRING, field.TYPE_BYTES)
            if is_text and visibility_of(field) is not Visibility.PUBLIC:
                _rewrite_text_field(message, field, value, rewrite, tenant)
        elif field.message_type.GetOptions().map_entry:
            # A map is hidden as a whole or not at all.
            if is_for_viewer and visibility_of(field) is not Visibility.PUBLIC:
                message.ClearField(field.name)
        elif is_for_viewer or _has_sentences(field.message_type):
            # A nested message. Unless the caller is a viewer, only its sentences change.
            nested = value if field.is_repeated else (value,)
            for each in nested:
                _rewrite(each, rewrite, tenant)


def _rewrite_text_field(message: Message, field: FieldDescriptor, value: Any, rewrite: Rewrite, tenant: str) -> None:
    if field.is_repeated:
        value[:] = [rewrite(message, field, each, tenant) for each in value]
    else:
        setattr(message, field.name, rewrite(message, field, value, tenant))


def _show(_: Message, field: FieldDescriptor, value: Any, _tenant: str) -> Any:
    """Return a field's value for a caller who may read secrets: complete, and without their marks."""
    return reveal(value) if visibility_of(field) is Visibility.SENTENCE else value


def _hide(hide_key: HideKey, message: Message, field: FieldDescriptor, value: Any, tenant: str) -> Any:
    """Return the part of a non-public field's value that a viewer may read."""
    if isinstance(message, approval_pb2.FieldChange) and _is_public_job_key(message.field):
        return value
    visibility = visibility_of(field)
    if visibility is Visibility.OMITTED:
        return ""
    if visibility is Visibility.SENTENCE:
        return conceal(value)
    if visibility is Visibility.KEY:
        hidden = hide_key(value, tenant)
        return hidden if _is_users_key(message, field, value, hidden) else value
    if visibility is Visibility.WEBHOOK:
        return hide_url(value)
    if visibility is Visibility.STORED_REASON:
        # An agent's own text is hidden entirely. In the cluster's reasons, only parts are secret.
        is_from_agent = field.name == "reason" and _is_agent_report(message)
        if not is_from_agent:
            return conceal(mark_stored(value))
    return HIDDEN.encode() if isinstance(value, bytes) else HIDDEN


def _is_users_key(message: Message, field: FieldDescriptor, value: str, hidden: str) -> bool:
    if isinstance(message, watch_pb2.Event):
        return int(message.kind) in RECORD_KINDS
    if isinstance(message, audit_pb2.Change):
        return message.call == "ResolveRecord"
    if isinstance(message, job_pb2.ProgressEntry) and field.name == "name":  # An effect without a name has its key.
        return message.key in (value, hidden)
    # The client generates the key of a hold, whose end tells the CLI what it asks.
    return not (isinstance(message, dedup_pb2.Record) and field.name == "key" and message.placement.whole_path)


def _is_public_job_key(key: str) -> bool:
    """Return whether a viewer may read the value of a job file's key, such as ``approval.within``.

    The key is hidden if it contains the name of any non-public field of JobSpec. That hides even a webhook's host: a
    diff may truncate a URL inside its credentials, which would then be taken for the host.
    """
    hidden = (each for each in text_fields(job_pb2.JobSpec.DESCRIPTOR) if visibility_of(each) is not Visibility.PUBLIC)
    return not any(each.name in key for each in hidden)


def _is_agent_report(message: Message) -> bool:
    """Return whether this is a timeline entry or an event whose whole reason is an agent's text."""
    if isinstance(message, job_pb2.OccurrenceStep):
        return message.what in ("run_ended", "acknowledged")
    return isinstance(message, watch_pb2.Event) and message.kind == watch_pb2.EVENT_KIND_RUN_INTERRUPT_ACKNOWLEDGED
