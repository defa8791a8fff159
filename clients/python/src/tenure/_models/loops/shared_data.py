"""Keeps the identity of a sub-agent's loop free from what other tools do to the state that it shares with them."""

from __future__ import annotations

from typing import NamedTuple

from tenure._durable.calls import Call, current_call
from tenure._durable.state import RunState
from tenure._inspection.changes.handles import Handle
from tenure._inspection.changes.tracker import Root
from tenure._inspection.identity.plain_values import plain_values


class _Unloaded(NamedTuple):
    """Stands for the plain values of a row or a lazy object, until a sub-agent needs them."""

    handle: Handle
    depth: int


def remember_data(run: RunState, data: object) -> None:
    """Keep the initial values of the data of a loop that has a key. They identify a later sub-agent that has none."""
    if _find_root(data) is None:
        values = plain_values(data, defer=lambda part, depth: _Unloaded(_find_handle(run, part), depth))
        _find_handle(run, data).first_values = [values]


def identify_data(run: RunState, data: object) -> object:
    """Return the plain values by which a new loop's data identifies it.

    A sub-agent may share its data with the enclosing loop, whose parallel tools change that data in another order in a
    replay. Shared data therefore counts with its initial values. Only the fields that the sub-agent's own callers have
    assigned count with their present values.
    """
    values = plain_values(data)
    parent = current_call.get()
    root = _find_root(data)
    handle = _find_handle(run, data)
    if parent is None or root is None:
        handle.first_values = [values]  # for sub-agents
        return values
    handle.first_values = list(map(_load, handle.first_values))
    (first,) = handle.first_values or [values]
    return _merge_assigned(first, values, _list_assigned(run, parent, root))


def _find_root(data: object) -> Root | None:
    """Return the root of an enclosing loop that shares this data."""
    parent = current_call.get()
    return None if parent is None else next((each for each in parent.loop.roots if each.value is data), None)


def _find_handle(run: RunState, value: object) -> Handle:
    with run.changes.lock:
        return run.changes.handles.find(value)


def _load(values: object) -> object:
    """Complete a result of `plain_values`, which has no empty parts."""
    if type(values) is _Unloaded:
        return plain_values(values.handle.get(), values.depth)
    if type(values) is list:
        return [each for each in map(_load, values) if each is not None] or None
    if type(values) is dict:
        return {name: loaded for name, each in values.items() if (loaded := _load(each)) is not None} or None
    return values


def _merge_assigned(first: object, present: object, assigned: set[str]) -> object:
    """Return the present values of the assigned fields, and the first values of all other fields."""
    if isinstance(first, dict | None) and isinstance(present, dict | None):
        kept = {name: each for name, each in (first or {}).items() if name not in assigned}
        own = {name: each for name, each in (present or {}).items() if name in assigned}
        return (kept | own) or None  # `plain_values` also returns None for data without any values.
    # Data without named fields counts as a whole.
    return present if assigned else first


def _list_assigned(run: RunState, call: Call, root: Root) -> set[str]:
    """Return the fields that a call or one around it has changed, other than by adding items."""
    watches = [each.watch for each in call.with_parents() if each.watch is not None]
    with run.changes.lock:
        for watch in watches:
            run.changes.collect(watch)
        changes = [change for watch in watches for change in watch.list_own_changes()]
    assigned = set()
    for change in changes:
        for edit in change.edits.get(root, ()):
            if edit.operation not in ("append", "add", "omit"):
                # ``place`` is the edit's path from the root. "" stands for the root itself.
                assigned.add(str(edit.place[0]) if edit.place else "")
    return assigned
