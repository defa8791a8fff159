"""Watches the state of one run's loops while their calls are open, and decides which call has made each change.

Terms
  * A *root* is an object that an adapter has named as state. A *counter* is a root that only adds up usage.
  * A *watch* is one open call. It lists each change with True if it *owns* it, and with False if it only keeps its
    order.
  * Two calls are *beside* each other if neither encloses the other.
  * A *wrapper* is a tool whose work is an inner step or effect.

Rules
  * A change belongs to the calls whose code can have run since the state was last compared (slices.py). Calls in
    parallel threads own it together. A change that no call can have made is plain code's, which a replay runs again.
  * A call also lists the earlier changes of the calls that are open beside it. They may end later, and a replay must
    still repeat all changes in their order.
  * So it does for the tools of its turn that have ended. They may run again, or come later in a replay.
  * The changes of a call pass to the enclosing call, whose replay skips it.
  * A change that is never restored (unrestored.py) belongs to every call that was running when it was made.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import ref

from tenure._base import errors
from tenure._base.credentials import mask_text
from tenure._base.notices import warn_once
from tenure._inspection.changes.edits import Edit, Operation, compare, count, trim_path
from tenure._inspection.changes.handles import Handle, Handles
from tenure._inspection.changes.objects import (
    SCALARS,
    Path,
    has_same_parts,
    is_private_place,
    is_too_large,
    list_parts,
    read_parts,
    walk,
)
from tenure._inspection.changes.unrestored import Unrestored
from tenure._inspection.changes.values import ValueEncoder
from tenure._inspection.codec.encoder import Unstorable

OBJECTS_MAX = 5_000  # under one root
HIDDEN_OBJECTS_MAX = 1_000
EXPOSED_BYTES_MAX = 100_000  # of one change
OMITTED_FIELDS_MAX = 20  # of one change
# Comparing an object takes about as long as comparing this many of its parts.
PARTS_PER_OBJECT = 30
TOO_LARGE = (
    f"a loop's %s has more than {OBJECTS_MAX:,} objects, so a replay may miss changes inside its largest collections. "
    "Keep data that tools only read in an attribute that starts with an underscore"
)

_roots: set[ref[Root]] = set()  # of all runs
_tick = itertools.count(1).__next__


class Root:
    """An object that an adapter has named as state, such as the dependencies."""

    def __init__(self, name: str, value: object, run: object, *, is_counter: bool) -> None:
        self.name = name
        self.value = value
        self.run = run
        self.is_counter = is_counter
        self.created_at = _tick()
        self.first, self.is_complete = walk(value, OBJECTS_MAX)
        self.is_complete &= not any(is_too_large(each, parts) for each, _, parts in self.first.values())
        # Two roots have the same digest if they start with the same data.
        self.first_digest = hash(tuple((path, _sample(parts)) for _, path, parts in self.first.values()))
        # The remaining fields are set only while a call is open.
        self.paths: dict[int, Path] = {}  # of its objects, by their ids
        self.watches: dict[Watch, None] = {}  # the open calls, as an ordered set
        self.cost = 0  # of one comparison, in objects
        _roots.add(ref(self, _roots.discard))


def _sample(parts: Any) -> object:
    """Return a hashable form of a result of `read_parts`."""
    if type(parts) is set:
        return frozenset(parts)
    if type(parts) is int:
        return parts
    # Immutable objects such as a Decimal count by their identity, which needs none of their code.
    return tuple((key, each if type(each) in SCALARS else _identify(each)) for key, each in list_parts(parts))


def _identify(value: object) -> int:
    """Return an object's id, or 0 for a collection, whose content `walk` finds separately."""
    return 0 if issubclass(type(value), list | dict | set | tuple) else id(value)


@dataclass(eq=False)
class Change:
    """The edits that one comparison has found in objects with the same roots."""

    label: str  # stays the same when a replay repeats the change
    number: int  # orders the changes of one attempt
    owners: Sequence[Watch]  # empty if it was restored with a result, which no later attempt takes back
    edits: dict[Root, list[Edit]]
    links: dict[Root, list[Path]]
    values: str
    is_restored: bool = False
    keeper: Watch | None = None  # the first call that has stored the values


@dataclass(eq=False)
class Watch:
    """One open call."""

    key: str
    roots: Sequence[Root]
    parent: Watch | None
    is_wrapper: bool  # True for a tool whose work is an inner step or effect
    ended_tools: dict[str, list[Change]]  # of its turn, by their keys
    stored_as: str  # differs from the key if a step runs again
    changes: dict[Change, bool] = field(default_factory=dict)  # True for its own, False for those beside it
    known_labels: set[str] = field(default_factory=set)  # of the changes that it or an inner call had stored
    open_children: int = 0
    has_loop: bool = False
    has_failed: bool = False  # True also if its result or its changes could not be stored
    is_stored: bool = False
    has_overlapped: bool = False
    # Where its code can be running.
    in_slice: bool = False
    in_tasks: bool = False
    in_threads: bool = False
    # Its tasks can start threads while it is suspended, so this has to be asked when a change is found.
    has_task_threads: Callable[[], bool] | None = None

    def with_parents(self) -> Iterator[Watch]:
        each: Watch | None = self
        while each is not None:
            yield each
            each = each.parent

    def encloses(self, other: Watch) -> bool:
        """Return whether a call is this one or inside it, in this try or in an earlier one."""
        return any(each.key == self.key for each in other.with_parents())

    def is_beside(self, other: Watch) -> bool:
        """Return whether neither of the two calls encloses the other."""
        return other not in self.with_parents() and self not in other.with_parents()

    def list_ended_changes(self) -> list[Change]:
        """Return the changes of the tools that have ended in this call's turn, and in the turns around it."""
        ended: list[Change] = []
        for call in self.with_parents():
            for changes in call.ended_tools.values():
                ended += changes
        return ended

    def list_own_changes(self) -> list[Change]:
        return [change for change, is_own in self.changes.items() if is_own]

    def find_root(self, change: Change) -> Root | None:
        """Return the first of this call's roots that a change has edited, if any."""
        return next((each for each in self.roots if each in change.edits), None)


@dataclass(eq=False, slots=True)
class _Node:
    """A watched object, with its parts at the last comparison."""

    value: Any
    parts: Any
    roots: set[Root]


class Mark(NamedTuple):
    """States that some objects have a change."""

    at: int
    first_digests: list[int]
    roots: list[Handle]
    targets: list[Handle]


class Tracker:
    """The watched objects of one run. Callers hold ``lock``."""

    def __init__(self, token: int) -> None:
        self.token = token
        self.lock = threading.RLock()
        self.identity = object()
        self.handles = Handles()
        self.older: dict[int, object] = {}  # see long_lived.py
        self.find_reachable: Callable[[], dict[int, object]] = dict  # stands in for ``older`` in a first attempt
        self.loaded: dict[str, Any] = {}  # the stored changes of other calls, by their keys (overlaps.py)
        self._nodes: dict[int, _Node] = {}  # by the ids of their objects
        self._marks: dict[str, list[Mark]] = {}  # by the labels of their changes

    def end(self) -> None:
        self.older = {}
        self.find_reachable = dict
        self.handles = Handles()
        self.loaded = {}
        self._marks = {}

    def release_unused(self) -> None:
        with self.lock:
            self.handles.sweep()

    def is_watching(self, value: object) -> bool:
        return id(value) in self._nodes

    def is_only_watch(self, watch: Watch) -> bool:
        """Return whether no other open call watches any object of this one."""
        nodes = [self._nodes[object_id] for root in watch.roots for object_id in root.paths]
        return all(root.watches.keys() == {watch} for node in nodes for root in node.roots)

    def is_shared(self, values: Iterable[object]) -> bool:
        """Return whether another run may use one of these objects."""
        ids = set(map(id, values))
        is_older_than_run = not self.older.keys().isdisjoint(ids)
        if is_older_than_run:
            return True
        # Otherwise, check the objects with which the loops of other runs have started.
        for reference in _roots.copy():
            root = reference()
            if root is None or root.run is self.identity:
                continue
            if not root.first.keys().isdisjoint(ids):
                return True
        return False

    def may_be_shared(self, values: list[object]) -> bool:
        """Return whether a replay is likely to find that another run may use one of these objects."""
        return self.is_shared(values) or not self.find_reachable().keys().isdisjoint(map(id, values))

    def mark(self, label: str, roots: Sequence[Root], targets: list[object]) -> None:
        """Record that ``targets`` now have the change with this label, so that a replay does not repeat it there."""
        find = self.handles.find
        digests = [each.first_digest for each in roots]
        mark = Mark(_tick(), digests, [find(each.value) for each in roots], list(map(find, targets)))
        self._marks.setdefault(label, []).append(mark)

    def list_marks(self, label: str, root: Root) -> list[Mark]:
        """Return the marks that show where a change was made.

        A mark is left out if ``root`` was created later with the same initial data: the handler has then reset its
        state to run the loop again.
        """
        marks = self._marks.get(label, ())
        return [each for each in marks if each.at > root.created_at or root.first_digest not in each.first_digests]

    # ---- calls ---------------------------------------------------------------------------------------------------

    def open(self, watch: Watch) -> None:
        """Start to watch a call's state. The changes so far go to the calls that were already open."""
        for root in watch.roots:
            if not root.watches:
                self._walk(root)
        # Compare before the call joins its roots, so that it cannot own a change from before its start.
        self.collect(watch)
        for root in watch.roots:
            for other in filter(watch.is_beside, root.watches):
                other.has_overlapped = True
                watch.has_overlapped = True
            root.watches[watch] = None
        if watch.parent is not None:
            watch.parent.open_children += 1
        # A tool that runs again still owns the changes of its earlier try.
        for change in watch.ended_tools.pop(watch.key, ()):
            if watch.find_root(change):
                watch.changes[change] = True

    def note_ended_tool(self, watch: Watch) -> None:
        """Keep a tool's changes for the other calls of its turn, and after a failure also for parallel loops."""
        own = watch.list_own_changes()
        watch.ended_tools[watch.key] = own
        if not watch.has_failed:
            return

        # A failed tool may run again, so every call that watches the same roots has to know its changes.
        others: set[Watch] = set()
        for change in own:
            for root in change.edits:
                others.update(root.watches)
        for other in filter(watch.is_beside, others):
            if other.ended_tools is not watch.ended_tools:  # Another loop may use the same state.
                other.ended_tools[watch.key] = own

    def close(self, watch: Watch) -> None:
        """Pass a call's changes to the enclosing call, and stop watching the roots that no open call uses."""
        if (parent := watch.parent) is not None:
            parent.open_children -= 1
            for change, is_own in watch.changes.items():
                if parent.find_root(change):
                    parent.changes[change] = is_own or parent.changes.get(change, False)
        watch.changes = {}
        watch.is_stored = not watch.has_failed
        watch.ended_tools = {}  # Avoids a reference cycle: those changes list this watch as an owner.
        for root in watch.roots:
            del root.watches[watch]
            if not root.watches:
                self._set_paths(root, {})

    def _read(self, value: object) -> Any:
        """Return an object's parts as of the last comparison, or its present ones if it is not watched yet."""
        node = self._nodes.get(id(value))
        return read_parts(value) if node is None else node.parts

    def _walk(self, root: Root) -> None:
        """Watch the objects that are now under a root, and estimate the cost of comparing them."""
        found, is_complete = walk(root.value, OBJECTS_MAX, self._read)
        root.is_complete &= is_complete
        if not is_complete:
            warn_once(TOO_LARGE, root.name.partition(":")[2])
        root.cost = len(found)
        for object_id, (value, _, parts) in found.items():
            if type(parts) is not int:
                root.cost += len(parts) // PARTS_PER_OBJECT
            node = self._nodes.setdefault(object_id, _Node(value, parts, set()))
            node.roots.add(root)
        self._set_paths(root, {object_id: path for object_id, (_, path, _) in found.items()})

    def _set_paths(self, root: Root, paths: dict[int, Path]) -> None:
        """Replace the objects under a root, and forget those that are no longer under any."""
        for object_id in root.paths.keys() - paths.keys():
            self._nodes[object_id].roots.remove(root)
            if not self._nodes[object_id].roots:
                del self._nodes[object_id]
        root.paths = paths

    # ---- changes -------------------------------------------------------------------------------------------------

    def collect(self, watch: Watch) -> None:
        """Give the changes in a call's state to their owners."""
        self._collect(watch, itertools.chain.from_iterable(each.paths for each in watch.roots), restored_label="")

    def watch_unrestored(self, watch: Watch) -> Callable[[], None]:
        """Read what is never restored. Return the function that compares it, and gives any change to ``watch``."""
        roots = [each for each in watch.roots if not each.is_counter and not watch.is_wrapper]
        before = {each: Unrestored(self._list_objects(each), self.is_watching, HIDDEN_OBJECTS_MAX) for each in roots}

        def compare_unrestored() -> None:
            for root, unrestored in before.items():
                edits = [_spare_exposed(root, each) for each in unrestored.list_edits()]
                if edits:
                    number = _tick()
                    distinct = [each for each in dict.fromkeys(edits) if each.operation == "lost"]
                    fields = _shorten_fields(each.key for each in edits if each.operation == "omit")
                    distinct += (Edit((), "omit", each) for each in fields)
                    change = Change(f"{self.token}.{number}", number, [watch], {root: distinct}, {root: []}, "[]")
                    with self.lock:
                        watch.changes[change] = True

        return compare_unrestored

    def _list_objects(self, root: Root) -> list[tuple[Any, Path, Any]]:
        with self.lock:
            return [(self._nodes[key].value, path, self._nodes[key].parts) for key, path in root.paths.items()]

    def note_restored(self, watch: Watch, label: str, root: Root, targets: list[object]) -> None:
        """Give a replayed call the change that it has just repeated in these objects."""
        self.mark(label, [root], targets)
        self._collect(watch, (id(each) for each in targets if self.is_watching(each)), label)

    def _collect(self, watch: Watch, ids: Iterable[int], restored_label: str) -> None:
        """Compare the objects with these ids, and give each change to its owners.

        ``restored_label`` is the label of a change that a replay of ``watch`` has just made, or "".
        """
        before, groups = self._refresh_nodes(ids)
        if not groups:
            return

        # Edits refer to the paths from before the change, which the next walk replaces.
        old_paths = {root: root.paths for roots in groups for root in roots}
        for root in old_paths:
            self._walk(root)

        # Objects under more roots are further inside. They come first, because an edit further out may move them.
        for roots in sorted(groups, key=len, reverse=True):
            watches = list({each: None for root in roots for each in root.watches})
            is_counter = all(each.is_counter for each in roots)
            owners = [watch] if restored_label else _find_owners(watches, is_counter=is_counter)
            # Plain code has made the change, and makes it again in a replay.
            if not owners:
                continue
            change = self._describe(groups[roots], before, {root: old_paths[root] for root in roots}, owners)
            if change is None:
                continue
            if restored_label:
                change.label = restored_label
                change.is_restored = True
                # A stored result is final, so its change needs no owner. A failed call may still run again.
                change.owners = [watch] if watch.has_failed else []
            self.mark(change.label, list(roots), [each.value for each in groups[roots]])
            _give_to_owners(change, owners, watches)

    def _refresh_nodes(self, ids: Iterable[int]) -> tuple[dict[int, Any], dict[frozenset[Root], list[_Node]]]:
        """Read these objects again. For the changed ones, return the old parts by id, and the nodes by their roots."""
        old_parts: dict[int, Any] = {}
        nodes_by_roots: dict[frozenset[Root], list[_Node]] = {}
        for object_id in dict.fromkeys(ids):
            node = self._nodes[object_id]
            parts = read_parts(node.value)
            if parts is not None and not has_same_parts(node.parts, parts):
                old_parts[object_id] = node.parts
                node.parts = parts
                nodes_by_roots.setdefault(frozenset(node.roots), []).append(node)
        return old_parts, nodes_by_roots

    def _describe(
        self, nodes: list[_Node], before: dict[int, Any], paths: dict[Root, dict[int, Path]], owners: list[Watch]
    ) -> Change | None:
        """Return the edits in ``nodes`` as one change, or None. If a value cannot be stored, all edits are lost."""
        found = [each for node in nodes for each in _list_edits(node, before, list(paths))]
        if not found:
            return None
        found = self._omit_unstorable_exposed(found, paths)
        encoder = self._create_encoder(paths)
        encoded = found
        try:
            values = encoder.encode([each.value for each in found])
        except Exception as error:  # noqa: BLE001  an undisturbed run must not fail for this
            why = mask_text(_explain_unstored(found, error))
            targets = dict.fromkeys(each.target for each in found)
            found = [_Found(target, "lost", why, None) for target in targets]
            values = "[]"
        found = found + _list_omitted(encoded, encoder.omitted)

        # The same object has a different path under each root.
        edits = {}
        links = {}
        for root, path_by_id in paths.items():
            edits[root] = [Edit(path_by_id[each.target], each.operation, each.key) for each in found]
            links[root] = [path_by_id[id(each)] for each in encoder.links]
        number = _tick()
        return Change(f"{self.token}.{number}", number, owners, edits, links, values)

    def _create_encoder(self, paths: dict[Root, dict[int, Path]]) -> ValueEncoder:
        # An object that was already under all of these roots is stored as a link to its path, and not as a copy.
        return ValueEncoder(self._read, lambda value: all(id(value) in each for each in paths.values()))

    def _omit_unstorable_exposed(self, found: list[_Found], paths: dict[Root, dict[int, Path]]) -> list[_Found]:
        """Leave out the edits of exposed collections if they cannot be stored. A cache must not cause a hold."""
        public: list[_Found] = []
        exposed: list[_Found] = []
        for each in found:
            edits = ((root, Edit(by_id[each.target], each.operation, each.key)) for root, by_id in paths.items())
            is_exposed = all(is_private_place(root.value, edit.place) for root, edit in edits)
            (exposed if is_exposed else public).append(each)
        if not exposed:
            return found
        with suppress(Exception):
            size = len(self._create_encoder(paths).encode([each.value for each in exposed]))
            if size <= EXPOSED_BYTES_MAX and all(each.operation != "lost" for each in exposed):
                return found
        return public + _list_omitted(exposed, [(index,) for index in range(len(exposed))], only_private=True)


def _spare_exposed(root: Root, edit: Edit) -> Edit:
    """Return an edit as it is stored. Only a public change is lost."""
    is_lost = edit.operation == "lost" and not is_private_place(root.value, edit.path)
    return edit if is_lost else Edit((), "omit", edit.field)


def _shorten_fields(fields: Iterable[Path]) -> list[Path]:
    """Return the distinct paths. If there are too many to store, return those of the objects around them."""
    distinct = list(dict.fromkeys(fields))
    while len(distinct) > OMITTED_FIELDS_MAX:
        length = max(map(len, distinct)) - 1
        distinct = list(dict.fromkeys(each[:length] for each in distinct))
    return distinct


class _Found(NamedTuple):
    target: int  # the id of the object
    operation: Operation
    key: Any
    value: Any


def _list_omitted(found: list[_Found], paths: list[Path], *, only_private: bool = False) -> list[_Found]:
    """Return the edits that stand for the parts at these paths, each of which starts with an index of ``found``.

    With ``only_private``, the edits name only private attributes, because the keys inside those may be secret.
    """
    omitted: dict[_Found, None] = {}
    for index, *inner in paths:
        edit = found[index]
        keys = [*Edit((), edit.operation, edit.key).field, *inner]
        names = (each for each in keys if type(each) is str and (each[:1] == "_" or not only_private))
        omitted[_Found(edit.target, "omit", trim_path(names), None)] = None
    return list(omitted)[:OMITTED_FIELDS_MAX]


def _explain_unstored(found: list[_Found], error: Exception) -> str:
    """Name the attribute or key that cannot be stored. The codec's advice is for results, so it is left out."""
    part = error.__context__
    if not isinstance(part, Unstorable) or not isinstance(part.index, int):
        return errors.format_error(error)
    why: str = part.args[0]
    edit = found[part.index]
    return f"in the {type(edit.value).__name__} {edit.key!r}, {why}" if type(edit.key) is str else why


def _list_edits(node: _Node, before: dict[int, Any], roots: list[Root]) -> Iterator[_Found]:
    """Return the edits of one changed object. ``before`` has the old parts of all changed objects, by their ids."""
    object_id = id(node.value)
    if all(each.is_counter for each in roots):
        found = count(before[object_id], node.parts)
    else:
        found = compare(node.value, before[object_id], node.parts, before)
    return (_Found(object_id, *each) for each in found)


def _find_owners(watches: list[Watch], *, is_counter: bool) -> list[Watch]:
    """Return the innermost calls whose code can have made a change."""
    if any(each.in_slice for each in watches):  # No task can run during a slice of another.
        running = [each for each in watches if each.in_slice or _may_act_in_thread(each, is_counter=is_counter)]
    else:
        running = [each for each in watches if each.in_tasks or each.in_threads]
    if is_counter:
        running = list(filter(_may_own_count, running))
    # Prefer the calls that do work themselves to those that only wrap or await an inner call.
    best = min(map(_rank_as_owner, running), default=None)
    likely = [each for each in running if _rank_as_owner(each) == best]
    enclosing = {outer for each in likely for outer in each.with_parents() if outer is not each}
    return [each for each in likely if each not in enclosing]


def _may_act_in_thread(watch: Watch, *, is_counter: bool) -> bool:
    if watch.in_threads:
        return True
    if is_counter:  # A sub-agent counts usage in its tasks. Their threads only run its tools.
        return False
    return watch.has_task_threads is not None and watch.has_task_threads()


def _may_own_count(watch: Watch) -> bool:
    """Return whether a running call can have changed a counter."""
    if watch.has_loop or watch.in_slice or watch.in_tasks:
        return True
    # The call runs in a thread. If another tool ran beside it, the framework may have counted the end of that tool.
    return not watch.has_overlapped


def _rank_as_owner(watch: Watch) -> tuple[bool, bool]:
    """Return a sort key that is lowest for the likeliest owner: a call that neither wraps nor awaits another."""
    return watch.is_wrapper, watch.open_children > 0


def _give_to_owners(change: Change, owners: list[Watch], watches: list[Watch]) -> None:
    """List a change as their own in ``owners``, together with what the other ``watches`` have changed so far."""
    for owner in owners:
        if owner.find_root(change):
            _note_changes_beside(owner, watches)
            owner.changes[change] = True


def _note_changes_beside(owner: Watch, watches: list[Watch]) -> None:
    """List the changes of parallel calls and ended tools in ``owner``, so that its replay keeps their order."""
    beside: list[Change] = []
    for other in filter(owner.is_beside, watches):
        beside += other.list_own_changes()
    listed_outside = [each.changes for each in owner.with_parents()]
    for change in dict.fromkeys(beside + owner.list_ended_changes()):
        # Skip a stored change that this call or an enclosing call already lists. Otherwise every call of a sub-agent
        # would list the same changes again, which takes quadratic space.
        is_stored = all(each.is_stored for each in change.owners)
        if is_stored and any(each.get(change) is False for each in listed_outside):  # False: listed as another's
            continue
        root = owner.find_root(change)
        if root is None:
            continue
        if root.is_counter:  # Increments can be repeated in any order.
            continue
        if not any(each.is_wrapper for each in change.owners):
            owner.changes.setdefault(change, False)
