"""Keeps the identity of a sub-agent's loop free from what other tools do to the state that it shares with them."""

from __future__ import annotations

from tenure._replay.calls import Call, current_call
from tenure._replay.changes.tracker import Root
from tenure._replay.identity.plain_values import plain_values
from tenure._replay.state import RunState

__all__ = ["identify_data"]


def identify_data(run: RunState, data: object) -> object:
    """Return the plain values by which a new loop's data identifies it.

    A sub-agent may share its data with the enclosing loop, whose parallel tools change that data in another order in a
    replay. Shared data therefore counts with its initial values. Only the fields that the sub-agent's own callers have
    assigned count with their present values.
    """
    values = plain_values(data)
    parent = current_call.get()
    roots = () if parent is None else parent.loop.roots
    root = next((each for each in roots if each.value is data), None)
    if parent is None or root is None:  # No enclosing loop shares this data.
        # Remember the values for sub-agents. Keeping ``data`` alive prevents the reuse of its id.
        run.changes.first_values[id(data)] = (data, values)
        return values
    _, first = run.changes.first_values.get(id(data), (data, values))
    return _merge_assigned(first, values, _list_assigned(run, parent, root))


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
            if edit.operation not in ("append", "add"):
                # ``place`` is the edit's path from the root. "" stands for the root itself.
                assigned.add(str(edit.place[0]) if edit.place else "")
    return assigned
