"""Reports a flag or a status that a strict effect has changed in its ``self``, and that a replay lacks.

That is no hold, because a lost ``self.paid`` looks the same as a harmless ``self.connected``.
"""

from __future__ import annotations

from enum import Enum

from tenure._durable.calls import Call
from tenure._durable.changes.digests import digest_data
from tenure._durable.changes.objects import is_client, is_secret, list_parts, read_parts
from tenure._durable.changes.omissions import ARGUMENT, Omission, explain
from tenure._durable.state import RunState
from tenure.v1 import job_pb2

__all__ = ["find_switched", "report_lost", "warn_of_switched"]

FIELDS_MAX = 20


def find_switched(instance: object, before: object) -> dict[str, str]:
    """Return a digest of each such field's old value. A client's texts are left out, like its last request's ID."""
    if type(before) is not dict:
        return {}
    switched: dict[str, str] = {}
    for name, value in list_parts(read_parts(instance)):
        old = before.get(name)
        if old is value or type(name) is not str or is_secret(name, old) or len(switched) == FIELDS_MAX:
            continue
        is_status = issubclass(type(old), bool | Enum) or (type(old) is str and not is_client(instance))
        if is_status and digest_data(old) not in ("", digest_data(value)):
            switched[name] = digest_data(old)
    return switched


def warn_of_switched(run: RunState, call: Call, switched: dict[str, str]) -> None:
    # An enclosing call's replay skips this one, so only a notice from now can make that success doubtful.
    is_shown = call.parent is not None and not call.parent.is_wrapper
    _report(run, call, list(switched), "A replay continues with the old value", is_shown=is_shown)


def report_lost(run: RunState, call: Call, instance: object, switched: dict[str, str]) -> None:
    parts = read_parts(instance)
    if type(parts) is dict:
        lost = [name for name, old in switched.items() if digest_data(parts.get(name)) == old]
        _report(run, call, lost, "This attempt lacks that change", is_shown=True)


def _report(run: RunState, call: Call, names: list[str], consequence: str, *, is_shown: bool) -> None:
    if names:
        text = explain([Omission("self", None, (each,), ARGUMENT) for each in names], consequence)
        notice = job_pb2.CALL_NOTICE_STATE_NOT_RESTORED
        run.calls.notice(notice, call.name, call.detail, call.key if is_shown else call.name, text, is_shown=is_shown)
