"""Reads and writes the digests of inputs as release 0.10.0 did, for its records and for its replicas during a deploy.

Each field of an object has an item, and only a name that both calls have is compared. An input that contains the
present time has a second item without that time, with "~" after its name.
"""

from __future__ import annotations

import functools
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, combinations, islice
from typing import NamedTuple

from tenure._base.credentials import is_credential
from tenure._durable.inputs import LIST_START, MESSAGES_MIN, NAME_DIGITS, VALUE_DIGITS, Sources, is_within, split_items
from tenure._inspection.changes.objects import SCALARS, follow
from tenure._inspection.class_marks import Kind, kind_of
from tenure._inspection.identity.arguments import can_digest, fields_of
from tenure._inspection.identity.graph_arguments import stabilize
from tenure._inspection.identity.hashing import Conversations, Hash
from tenure._inspection.identity.input_values import digest_copy
from tenure._inspection.identity.older_services import Services
from tenure._inspection.identity.older_values import IGNORED, NOW, Reducer, read_present
from tenure._inspection.identity.parts import is_plain_list

ANY = "-" * VALUE_DIGITS  # equals every value
ITEMS_MAX = 1_000
ITEMS_PER_NAME = 5
DEPTH_MAX = 3
CHOICES_MAX = 64


class OlderArguments(NamedTuple):
    values: Mapping[str, object] = {}
    given: Collection[str] = ()  # the names of those that differ from their defaults
    positions: Sequence[str] = ()  # the name for each digest in `Placement.arguments`. Empty without a key.


class OlderInputs:
    def __init__(self, sources: Sources, arguments: OlderArguments, reducer: Reducer, earlier: Conversations) -> None:
        self._sources = sources
        self._arguments = arguments
        self._reducer = reducer
        self._conversations = earlier
        self._data = dict(self._read(sources.varies, skips_resources=True))
        self._items = _digest_each(self._data)

    def encode(self, changed: Collection[str] = ()) -> str:
        """Return the items with which that release compares this call. Its code may have no ``varies=`` yet."""
        items = dict.fromkeys(self._arguments.given, ANY) | self._items
        if loose := [*changed, *self._sources.varies]:
            hidden = [name for name in items if overlaps(name.removesuffix("~"), loose)]
            entries = _list_entries({name: self._data.get(name) for name in hidden}).items()
            kept = {name: each for name, each in entries if not overlaps(name, loose) and NOW not in str(each)}
            items |= dict.fromkeys(hidden, ANY) | _digest_each(kept)
        return "".join(_digest_name(name) + value for name, value in items.items())

    def list_other(self, recorded: str) -> list[str]:
        old = split_items(recorded)
        # If the call has changed a dict, its other entries have their own items.
        items = self._items | _digest_each(_list_entries(self._data) if ANY in old.values() else {})
        given = self._arguments.given
        other = [name for name in items if name[-1] != "~" and (_digest_name(name) in old or name in given)]
        for each in chain([items], (_digest_each(dict(self._read(varies))) for varies in self._list_earlier_varies())):
            same = {name.removesuffix("~") for name in each if old.get(_digest_name(name)) in (each[name], ANY)}
            if not (other := [name for name in other if name not in same]):
                break
        return [name for name in other if self.counts(name)]

    def list_other_arguments(self, recorded: str, present: str) -> list[str]:
        """Compare the plain arguments in two values of `Placement.arguments`, for a record that has no items."""
        old, new = (dict(enumerate(each.split(".")[:-1])) for each in (recorded, present))
        names = [name for at, name in enumerate(self._arguments.positions) if recorded and old.get(at) != new.get(at)]
        values = self._arguments.values
        loose = [name.removesuffix("~") for name, each in self._data.items() if name[-1] == "~" or "$row" in str(each)]
        names = [name for name in dict.fromkeys(names) if name in values and can_digest(values[name])]
        return [name for name in names if not overlaps(name, loose)]

    def list_shown(self) -> Iterator[dict[str, object]]:
        """Yield the inputs that the key of an approval may have covered. Each key says which names it covers."""
        frozen = [name for name, each in self._sources.captured.items() if each.first is not None]
        for varies in chain([self._sources.varies], self._list_earlier_varies()):
            data = dict(self._read(varies, hides_clocks=True))
            data = {name: each for name, each in data.items() if not (type(each) is dict and "$class" in each)}
            yield {name: each for name, each in data.items() if self._is_of_work(name)}
            yield {
                name: each for name, each in data.items() if not (is_within(name, frozen) or self._has_service(name))
            }
        yield {}  # Release 0.9.0 has asked without them.

    def counts(self, name: str, *, is_inside: bool = False) -> bool:
        """Return whether an input has to stay the same. With ``is_inside``, this is about the parts of its value."""
        return not is_within(name, self._sources.varies) and self._is_of_work(name, is_inside=is_inside)

    def _is_of_work(self, name: str, *, is_inside: bool = False) -> bool:
        root, *fields = name.split(".")
        variable = None if root in self._arguments.values else self._sources.captured.get(root)
        if variable is not None and id(variable.cell) in self._services.cells:
            return False
        return not self._has_service(name, is_inside=is_inside) or any(map(self._services.is_switched, fields))

    def _has_service(self, name: str, *, is_inside: bool = False) -> bool:
        root, *fields = name.split(".")
        holders = follow(self._read_roots().get(root), tuple(fields))[: len(fields) + is_inside]
        return not self._services.ids.isdisjoint(map(id, holders))

    @functools.cached_property
    def _services(self) -> Services:
        return Services(self._reducer.long_lived)

    def _list_earlier_varies(self) -> Iterator[Sequence[str]]:
        """Yield the values that ``varies=`` may have had before the upgrade has added names."""
        names = self._sources.varies
        return islice(chain.from_iterable(combinations(names, count) for count in range(len(names))), CHOICES_MAX)

    def _read_roots(self) -> dict[str, object]:
        sources = self._sources
        arguments = self._arguments.values
        variables = read_present(sources.captured).items()
        captured = {name: each for name, each in variables if name not in arguments and not is_credential(name)}
        return {**arguments, **({} if sources.instance is None else {"self": sources.instance}), **captured}

    def _read(
        self, varies: Sequence[str], *, hides_clocks: bool = False, skips_resources: bool = False
    ) -> Iterator[tuple[str, object]]:
        """Yield the names and the data of the inputs, breadth first."""
        reducer = self._reducer
        reducer.items_read = 0
        pending = deque((name, each, name in self._arguments.values) for name, each in self._read_roots().items())
        listed: defaultdict[int, list[tuple[str, object]]] = defaultdict(list)  # the objects with fields, by their ids
        while pending:
            name, value, is_exact = pending.popleft()
            reducer.items_read += ITEMS_PER_NAME
            is_too_far = not is_exact and reducer.items_read > ITEMS_MAX and "." in name and type(value) not in SCALARS
            is_cycle = id(value) in listed and is_within(name, (outer for outer, _ in listed[id(value)]))
            is_resource = skips_resources and kind_of(type(value)) is Kind.RESOURCE
            if is_too_far or is_cycle or is_resource or is_within(name, varies):
                continue
            with suppress(Exception):  # Other threads may be changing the value.
                if is_exact and type(value) is list and len(value) >= MESSAGES_MIN and is_plain_list(value):
                    yield name, self._conversations.hash(LIST_START, value)
                    continue
                if type(value) not in SCALARS:
                    value = stabilize(value)
                    if type(value) is dict and varies:
                        value = {key: each for key, each in value.items() if not is_within(f"{name}.{key}", varies)}
                is_named = type(value) not in SCALARS and name.count(".") < DEPTH_MAX
                fields = reducer.list_fields(value, is_exact=is_exact, is_self=name == "self") if is_named else None
                if fields is None:
                    if (data := reducer.reduce(value, is_exact=is_exact, hides_clocks=hides_clocks)) is not IGNORED:
                        yield name, data
                    if reducer.has_clock and not hides_clocks:
                        yield f"{name}~", reducer.reduce(value, is_exact=is_exact, hides_clocks=True)
                    continue
                listed[id(value)].append((name, value))
                if name != "self":
                    yield name, {"$class": type(value).__name__}
                is_exact = is_exact and fields_of(value) is not None
                pending += ((f"{name}.{field}", each, is_exact) for field, each in fields.items())


def overlaps(name: str, others: Collection[str]) -> bool:
    """Return whether an input is one of the others, contains one, or is a field of one."""
    return is_within(name, others) or any(each.startswith(f"{name}.") for each in others)


def _list_entries(inputs: Mapping[str, object]) -> dict[str, object]:
    """Return the entries of dicts as if they were fields. The data without clocks comes later, and so counts."""
    dicts = {name.removesuffix("~"): data for name, data in inputs.items() if type(data) is dict}
    return {f"{name}.{key}": each for name, data in dicts.items() for key, each in data.items() if key.isidentifier()}


def _digest_each(inputs: Mapping[str, object]) -> dict[str, str]:
    return {name: (it.digest() if type(it) is Hash else digest_copy(it))[:VALUE_DIGITS] for name, it in inputs.items()}


@functools.lru_cache(maxsize=4_096)
def _digest_name(name: str) -> str:
    return digest_copy(name)[:NAME_DIGITS]
