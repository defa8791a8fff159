"""Detects request fields that this sidecar does not know, because the client is newer.

Ignoring such a field could change the meaning of the request.

protobuf reports unknown fields for one message at a time. Most requests have no nested messages, so the check is a
single C call. Repeated fields are checked only up to their maximum length, because longer lists are rejected anyway.
"""

from __future__ import annotations

from functools import cache
from itertools import islice
from typing import Any

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from sidecar.core.kernel.field_bounds import APPLY_JOBS_MAX
from sidecar.host.version import VERSION
from sidecar.services.calls.errors import Problem, problem

ITEMS_MAX = APPLY_JOBS_MAX


def reject_unknown_fields(message: Message, *, deep: bool = True) -> None:
    """Raise ApiError for the first unknown field. With ``deep``, also check nested messages."""
    found = _first_in(message, "", deep)
    if found is not None:
        where, number, kind = found
        place = f"{where} ({kind})" if where else kind
        text = (
            f"this sidecar, version {VERSION}, does not know field {number} of {place}, so it has done nothing; "
            "upgrade the sidecar, or leave the field out"
        )
        raise problem(Problem.UNKNOWN_FIELD, text, field=_format_field(where, number), version=VERSION)


def find_unknown_field(message: Message) -> str:
    """Return the path and number of the first unknown field, or "" if there is none."""
    found = _first_in(message, "")
    if found is None:
        return ""
    where, number, _ = found
    return _format_field(where, number)


def _format_field(where: str, number: int) -> str:
    return f"{where}.{number}" if where else str(number)


def _first_in(message: Any, at: str, deep: bool = True) -> tuple[str, int, str] | None:
    """Find the first unknown field. Return its message's path, its field number and its message's type name."""
    unknown = UnknownFieldSet(message)
    if len(unknown):
        return at, unknown[0].field_number, message.DESCRIPTOR.name
    if not deep:
        return None
    start = f"{at}." if at else ""
    for name, repeated in _messages_in(message.DESCRIPTOR):
        if repeated:
            for index, item in enumerate(islice(getattr(message, name), ITEMS_MAX)):
                if found := _first_in(item, f"{start}{name}[{index}]"):
                    return found
        elif message.HasField(name):
            found = _first_in(getattr(message, name), f"{start}{name}")
            if found:
                return found
    return None


@cache
def _messages_in(kind: Descriptor) -> tuple[tuple[str, bool], ...]:
    """Return the name of each message-typed field and whether it is repeated.

    Maps are left out, because protobuf reports a map entry with an unknown field as an unknown field of the parent.
    """
    return tuple(
        (field.name, field.is_repeated)
        for field in kind.fields
        if field.message_type is not None and not field.message_type.GetOptions().map_entry
    )
