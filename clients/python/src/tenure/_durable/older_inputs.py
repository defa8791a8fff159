"""Reads and writes the digests of inputs as release 0.10.0 did, for its records and for its replicas during a deploy.

That release left out private fields and credentials, sampled large collections, and ignored the present time. Nothing
here may change. A value whose digest cannot be reproduced is not compared.
"""

from __future__ import annotations

import functools
import itertools
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, NamedTuple

from tenure._base.credentials import is_credential, mask_text, name_of_pair
from tenure._durable.inputs import LIST_START, MESSAGES_MIN, NAME_DIGITS, VALUE_DIGITS, Sources, is_within, split_items
from tenure._inspection.changes.objects import COLLECTIONS, SCALARS, is_library, is_secret
from tenure._inspection.class_marks import Kind, kind_of
from tenure._inspection.codec.object_state import by_class
from tenure._inspection.databases.lazy_values import name_row
from tenure._inspection.identity.arguments import can_digest, digest, exactly, fields_of
from tenure._inspection.identity.captured import Variable, list_captured
from tenure._inspection.identity.graph_arguments import stabilize
from tenure._inspection.identity.hashing import Conversations
from tenure._inspection.identity.input_values import digest_copy
from tenure._inspection.identity.instances import public_attributes
from tenure._inspection.identity.parts import is_plain_list
from tenure._jobs.proxies import is_proxy

ANY = "-" * VALUE_DIGITS
NAMES_MAX = 80
NAMED_DEPTH_MAX = 3
DEPTH_MAX = 6
ITEMS_MAX = 200
SAMPLED_MAX = 20
CLOCK_MARGIN_S = 1.0
_IGNORED = object()
_COLLECTIONS = (Mapping, list, tuple, deque, set, frozenset)


class OlderArguments(NamedTuple):
    values: Mapping[str, object] = {}
    given: Collection[str] = ()  # the names of those that differ from their defaults
    positions: Sequence[str] = ()  # the name for each digest in `Placement.arguments`. Empty without a key.


class OlderInputs:
    def __init__(
        self,
        sources: Sources,
        arguments: OlderArguments,
        is_restored: Callable[[object], bool],
        conversations: Conversations,
        age_s: float,
    ) -> None:
        self._sources = sources
        self._arguments = arguments
        self._is_restored = is_restored
        self._conversations = conversations
        self._since = time.time() - age_s - CLOCK_MARGIN_S
        self._left = 0
        self._hides_clocks = False
        self._items = self._list_items(self.read(sources.varies))

    def encode(self, changed: Collection[str] = ()) -> str:
        """Return the items with which that release compares this call as it would compare its own."""
        items = dict.fromkeys(self._arguments.given, ANY) | self._items
        return "".join(_digest_name(name) + (ANY if overlaps(name, changed) else items[name]) for name in items)

    def list_other(self, recorded: str) -> list[str]:
        old = split_items(recorded)
        other = [
            name
            for name, value in self._items.items()
            if old.get(_digest_name(name), "" if name in self._arguments.given else ANY) not in (value, ANY)
        ]
        if other:  # ``varies=`` may be newer than the record, and a time may have been the present one in both.
            whole = self._list_items(self.read(()))
            timeless = self._list_items(self.read(self._sources.varies, hides_clocks=True))
            other = [name for name in other if old.get(_digest_name(name), ANY) != whole.get(name)]
            other = [name for name in other if old.get(_digest_name(f"{name}~"), ANY) != timeless.get(name)]
        if ANY in old.values():  # The call has changed a dict, whose other entries have their own items.
            timeless_data = self.read(self._sources.varies, hides_clocks=True)
            dicts = ((name, data) for name, data in timeless_data.items() if type(data) is dict)
            entries = {f"{name}.{key}": each for name, data in dicts for key, each in data.items()}
            items = self._list_items(entries).items()
            other += (name for name, value in items if old.get(_digest_name(name), ANY) not in (value, ANY))
        return list(dict.fromkeys(other))

    def list_other_arguments(self, recorded: str, present: str) -> list[str]:
        """Compare the plain arguments in two values of `Placement.arguments`, for a record that has no items."""
        old, new = (dict(enumerate(each.split(".")[:-1])) for each in (recorded, present))
        names = [name for at, name in enumerate(self._arguments.positions) if recorded and old.get(at) != new.get(at)]
        values = self._arguments.values
        names = [name for name in dict.fromkeys(names) if name in values and can_digest(values[name])]
        data, timeless = (self.read((), hides_clocks=each) if names else {} for each in (False, True))
        loose = [name for name in data if data[name] != timeless.get(name) or "$row" in str(data[name])]
        return [name for name in names if not overlaps(name, loose)]

    def _list_items(self, data: Mapping[str, object]) -> dict[str, str]:
        digests = {name: each.digest if type(each) is _Hashed else digest_copy(each) for name, each in data.items()}
        return {name: each[:VALUE_DIGITS] for name, each in digests.items()}

    def read(self, varies: Sequence[str], *, hides_clocks: bool = False) -> dict[str, object]:
        """Return the data of each input that can be reproduced. An object's fields are inputs of their own."""
        self._hides_clocks = hides_clocks
        sources = self._sources
        others = {} if sources.instance is None else {"self": sources.instance}
        others |= {name: each for name, each in _read_variables(sources.captured) if not is_credential(name)}
        pending = deque((name, each, True) for name, each in self._arguments.values.items())
        pending += ((name, each, False) for name, each in others.items() if name not in self._arguments.values)
        found: dict[str, object] = {}
        for _ in range(NAMES_MAX):
            if not pending:
                break
            name, value, is_exact = pending.popleft()
            if not is_within(name, varies) and kind_of(type(value)) is not Kind.RESOURCE:
                with suppress(Exception):
                    pending += self._read_input(name, value, is_exact, varies, found)
        return found

    def _read_input(
        self, name: str, value: Any, is_exact: bool, varies: Sequence[str], found: dict[str, object]
    ) -> list[tuple[str, object, bool]]:
        """Add an input's data to ``found``, and return its fields."""
        if is_exact and type(value) is list and len(value) >= MESSAGES_MIN and is_plain_list(value):
            found[name] = _Hashed(self._conversations.hash(LIST_START, value).digest())
            return []
        fields = None
        if type(value) not in SCALARS:
            value = stabilize(value)
            if type(value) is dict and varies:
                value = {key: each for key, each in value.items() if not is_within(f"{name}.{key}", varies)}
            if name.count(".") < NAMED_DEPTH_MAX:
                fields = self._list_fields(value, is_exact, is_self=name == "self")
        if fields is None:
            self._left = ITEMS_MAX
            if (data := self._reduce(value, DEPTH_MAX, is_exact)) is not _IGNORED:
                found[name] = data
            return []
        if name != "self" and _was_read_by_fields(value):
            found[name] = {"$class": type(value).__name__}
        is_exact = is_exact and fields_of(value) is not None
        return [(f"{name}.{field}", each, is_exact) for field, each in fields.items()]

    def _list_fields(self, value: Any, is_exact: bool, *, is_self: bool = False) -> dict[str, Any] | None:
        if type(value) in (FunctionType, functools.partial):
            return dict(_read_variables(list_captured(value)))
        if type(value).__module__ == "builtins" or is_proxy(value) or name_row(value) or self._is_restored(value):
            return None
        if is_exact and (fields := fields_of(value)) is not None:
            return fields
        is_value = isinstance(value, _COLLECTIONS) or (fields_of(value) is None and can_digest(value))
        if is_value and not is_self:
            return None
        return {name: each for name, each in public_attributes(value).items() if not is_secret(name, each)}

    def _reduce(self, value: Any, depth: int, is_exact: bool) -> object:
        """Return JSON data or _IGNORED. Raises TypeError if the data cannot be reproduced."""
        cls = type(value)
        if self._hides_clocks and self._is_clock(value):
            return "$now"
        if cls is str:
            return value if is_exact else mask_text(value)
        if value is None or cls in (bool, int):
            return value
        if is_proxy(value) or self._is_restored(value):
            return _IGNORED
        if row := name_row(value):
            return row
        if depth and issubclass(cls, _COLLECTIONS):
            return self._reduce_collection(value, depth - 1, is_exact)
        if depth and not callable(value) and (fields := self._list_fields(value, is_exact)) is not None:
            is_exact = is_exact and fields_of(value) is not None
            # That release left out the fields that a class's methods only count up, which it found in their source.
            if _was_read_by_fields(value) and (is_exact or not _has_methods(cls)):
                return self._reduce_collection(fields, depth - 1, is_exact)
        elif (is_exact or cls is not FunctionType) and can_digest(value):
            is_hashed = isinstance(value, (bytes, bytearray, *_COLLECTIONS))
            return {"$digest": digest(value)} if is_hashed else exactly(value)
        raise TypeError

    def _reduce_collection(self, value: Any, depth: int, is_exact: bool) -> object:
        is_mapping = isinstance(value, Mapping)
        is_set = isinstance(value, set | frozenset)
        if not is_exact and is_credential(name_of_pair(value)):
            return _IGNORED
        is_whole = len(value) <= self._left
        if is_exact and not is_whole:
            return {"$digest": digest(value, may_load=False)}
        count = len(value) if is_whole else 0 if is_set else min(SAMPLED_MAX, self._left)
        self._left -= count
        parts = {}
        for key, each in list(itertools.islice(value.items() if is_mapping else enumerate(value), count)):
            part = _IGNORED if not is_exact and is_secret(key, each) else self._reduce(each, depth, is_exact)
            if part is not _IGNORED:
                parts[key if type(key) is str or not is_mapping else digest(key)] = part
        reduced = parts if is_mapping else sorted(parts.values(), key=repr) if is_set else list(parts.values())
        return reduced if is_whole else {"$size": len(value), "$sample": reduced}

    def _is_clock(self, value: Any) -> bool:
        """Return whether a value is a time of this attempt: a datetime, its ISO text, or seconds or milliseconds."""
        now = time.time()
        if type(value) is str and len(value) in range(19, 36) and value[4] + value[13] == "-:":
            with suppress(ValueError):
                value = datetime.fromisoformat(value)
        if issubclass(type(value), datetime) and abs(value.year - time.gmtime(now).tm_year) <= 1:
            stamps = (value.timestamp(), value.replace(tzinfo=value.tzinfo or UTC).timestamp())
            return any(self._since <= each <= now for each in stamps)
        if type(value) is float and 0 <= time.monotonic() - value <= now - self._since and round(value, 4) != value:
            return True
        return type(value) in (int, float) and any(self._since * unit <= value <= now * unit for unit in (1, 1000))


class _Hashed(NamedTuple):
    digest: str


def overlaps(name: str, others: Collection[str]) -> bool:
    """Return whether an input is one of the others, contains one, or is a field of one."""
    return is_within(name, others) or any(each.startswith(f"{name}.") for each in others)


def _read_variables(variables: Mapping[str, Variable]) -> Iterator[tuple[str, object]]:
    """Yield the present values. A collection from before the run belongs to its process, and was not compared."""
    for name, variable in variables.items():
        with suppress(ValueError):
            value = variable.cell.cell_contents
            if variable.first is None or not issubclass(type(value), COLLECTIONS):
                yield name, value.__self__ if type(value) is MethodType else value


def _was_read_by_fields(value: object) -> bool:
    cls = type(value)
    return cls is SimpleNamespace or not is_library(cls.__module__) or (bool(fields_of(value)) and can_digest(value))


@by_class
def _has_methods(cls: type) -> bool:
    members = (each for base in cls.__mro__ if not is_library(base.__module__) for each in vars(base).items())
    return any(callable(member) or type(member) is property for name, member in members if name[:2] != "__")


@functools.lru_cache(maxsize=4_096)
def _digest_name(name: str) -> str:
    return digest_copy(name)[:NAME_DIGITS]
