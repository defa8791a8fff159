"""Identifies steps and effects by their arguments, and summarizes those arguments for operators."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import json
import math
import re
import sys
from collections.abc import Callable, Container, Mapping, Sequence, Set
from contextlib import suppress
from enum import Enum
from itertools import islice
from types import MemberDescriptorType, NoneType
from typing import Any

from tenure._base.credentials import MASK, is_credential, mask_text, name_of_pair
from tenure._base.fingerprint import OWN_FORM, canonical_data, dump_canonical, fingerprint, hash_text
from tenure._base.stored_modules import stored_module
from tenure._base.text import shorten
from tenure._inspection.databases.lazy_values import check_loadable, name_row, own_dict
from tenure._jobs.call_log import DETAIL_BYTES_MAX
from tenure._jobs.proxies import is_proxy

ARGUMENTS_BYTES_MAX = 4_096
TEXT_SHOWN_MAX = 80
ITEMS_SHOWN_MAX = 12
DEPTH_SHOWN_MAX = 3
# The depths and text lengths that `describe_arguments` tries, until the result fits.
_DETAIL_LEVELS = ((5, 3_000), (5, 400), (4, 80), (2, 80), (1, 80))
# A summary decides nothing, so it also masks the names that only resemble those of credentials.
_SECRET = re.compile(r"passw|secret|token|auth(?!or(?!i[sz]))|credential|cookie|api.?key|private.?key", re.IGNORECASE)
# A password that begins in the shown part of a text is recognized if it ends within this many characters after it.
MASK_MARGIN = 2_048
_dump_readable = json.JSONEncoder(ensure_ascii=False).encode
_ONLY_TEXT = frozenset({str})
_JSON_TYPES = frozenset({str, int, float, bool, NoneType, list, tuple, dict})


@functools.lru_cache
def _is_secret(name: str) -> bool:
    return bool(_SECRET.search(name)) or is_credential(name)


def summarize(arguments: object, key: object = None) -> str:
    """Describe a call for operators. Return ``key`` if given, or else the shortened arguments with secrets masked."""
    if key is not None:
        return shorten(mask_text(str(key)), DETAIL_BYTES_MAX)
    summary = _Summary(room=DETAIL_BYTES_MAX).convert(arguments, DEPTH_SHOWN_MAX)
    text = summary if isinstance(summary, str) else _dump_readable(summary)
    has_no_arguments = arguments is None or text in ("[]", "{}")
    return "" if has_no_arguments else shorten(text, DETAIL_BYTES_MAX)


def describe_arguments(arguments: object) -> str:
    """Like `summarize`, but with as much detail as fits into a call report. A partial stands for its arguments."""
    text = ""
    if arguments is None:
        return text
    with suppress(Exception):  # The user's objects can raise anything, and other threads can change them.
        if type(arguments) is functools.partial:
            arguments = _arguments_of(arguments)
        # Try less and less detail until the text fits.
        for depth, length in _DETAIL_LEVELS:
            summary = _Summary(room=ARGUMENTS_BYTES_MAX, length=length, more="...").convert(arguments, depth)
            text = _dump_readable(summary)
            if len(text.encode(errors="replace")) <= ARGUMENTS_BYTES_MAX:
                break
    return shorten(text, ARGUMENTS_BYTES_MAX)


def _arguments_of(call: functools.partial[Any]) -> object:
    """Return the arguments of a partial, by name if its function's signature allows that."""
    with suppress(TypeError, ValueError):
        named = inspect.signature(call.func).bind_partial(*call.args, **call.keywords).arguments
        return dict(sorted(named.items(), key=lambda each: each[0] == "self"))  # A large object would hide the rest.
    return [*call.args, call.keywords] if call.keywords else call.args


@dataclasses.dataclass(slots=True)
class _Summary:
    """Converts one value to short, masked JSON data. Masking is slow, so it stops where the caller cuts the text."""

    room: int  # at most this many further characters will be shown
    length: int = TEXT_SHOWN_MAX  # of one text
    more: str = ""  # marks a collection whose further items are left out

    def convert(self, value: object, depth: int) -> object:
        if type(value) is str or is_proxy(value):
            return self._convert_to_text(value)
        if value is None or isinstance(value, (bool, float)):
            return value
        if isinstance(value, int) and value.bit_length() < 128:
            return value
        if depth == 0:
            return self._convert_to_text(value)
        fields = value if isinstance(value, Mapping) else stored_fields(value)
        if fields is not None:
            return self._convert_fields(fields, depth)
        name = name_of_pair(value)  # as in ("Authorization", "...")
        if is_credential(name):
            return [name, MASK]
        if isinstance(value, (list, tuple)):
            rest = [self.more] if self.more and len(value) > ITEMS_SHOWN_MAX else []
            return [self.convert(each, depth - 1) for each in value[:ITEMS_SHOWN_MAX] if self.room > 0] + rest
        return self._convert_to_text(value)

    def _convert_fields(self, fields: Mapping[Any, object], depth: int) -> dict[str, object]:
        shown: dict[str, object] = {}
        for key, each in list(islice(fields.items(), ITEMS_SHOWN_MAX)):
            if self.room <= 0:
                break
            name = str(key)
            self.room -= len(f'"{name}": ')
            shown[name] = MASK if _is_secret(name) else self.convert(each, depth - 1)
        if self.more and len(fields) > ITEMS_SHOWN_MAX:
            shown[self.more] = self.more
        return shown

    def _convert_to_text(self, value: object) -> str:
        text = _summarize_as_text(value, self.length)
        self.room -= len(f'"{text}"')
        return text


def _summarize_as_text(value: object, length: int) -> str:
    # Show only the type name of a non-standard object, because its `str()` may contain credentials.
    is_standard = issubclass(type(value), str) or type(value).__module__ in ("datetime", "decimal", "uuid", "pathlib")
    # The margin lets a credential that spans the cut be recognized and masked.
    text = mask_text(str(value)[: length + MASK_MARGIN]) if is_standard else f"<{type(value).__name__}>"
    return text if len(text) <= length else f"{text[:length]}..."


def exactly(value: object) -> object:
    """Convert a value that `digest` accepts to JSON data, without shortening or masking any part of it."""
    if isinstance(value, Enum):
        return exactly(value.value)
    fields = value if isinstance(value, Mapping) else fields_of(value)
    if fields is not None:
        return {str(name): exactly(each) for name, each in fields.items()}
    if isinstance(value, Set | Sequence) and not isinstance(value, str | bytes | bytearray | memoryview):
        # A set's order differs between processes.
        items = sorted(value, key=repr) if isinstance(value, Set) else value
        return [exactly(each) for each in items]
    if isinstance(value, bytes | bytearray | memoryview):
        return repr(bytes(value))
    comparable = _comparable(value)
    is_json = isinstance(comparable, str | int | float | dict | None)
    return comparable if is_json else str(comparable)


def fields_of(value: object) -> dict[str, object] | None:
    """Return the fields of a dataclass or pydantic model, and None for any other value. This may load a row."""
    cls: type = type(value)
    if cls in _JSON_TYPES or isinstance(value, type):
        return None
    if _is_dataclass(cls):
        check_loadable(value, _list_field_names(cls))
        fields = {name: getattr(value, name) for name in _list_field_names(cls)}
        if cls.__module__ == "tenure._api.jobs.options" and fields.get("group") == "":
            del fields["group"]  # The digests of release 0.10.0 lack it.
        return fields
    names = getattr(cls, "model_fields", None)
    if not isinstance(names, dict):
        return None
    check_loadable(value, names)
    declared = {name: getattr(value, name, None) for name in names}
    extra = getattr(value, "__pydantic_extra__", None) or {}
    return declared | extra


# pydantic's metaclass is slow to say that it lacks an attribute.
_is_dataclass: Callable[[type], bool] = functools.lru_cache(maxsize=1_024)(dataclasses.is_dataclass)


@functools.lru_cache(maxsize=1_024)
def _list_field_names(dataclass: type) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(dataclass))


def stored_fields(value: object) -> dict[str, object] | None:
    """Like `fields_of`, but run none of the object's code. Only the first fields are read, and only if loaded."""
    cls: type = type(value)
    members = _list_first_members(cls)
    if members is None:
        return None
    attributes = own_dict(value)
    fields = {}
    for name, member in members.items():
        if name in attributes:
            fields[name] = attributes[name]
        elif type(member) is MemberDescriptorType:
            try:
                fields[name] = member.__get__(value)
            except AttributeError:
                continue
        elif not hasattr(type(member), "__get__"):  # a default
            fields[name] = member
    extra = fields.pop("__pydantic_extra__", None)
    return fields | extra if extra else fields


@functools.lru_cache(maxsize=1_024)
def _list_first_members(cls: type) -> dict[str, Any] | None:
    """Return the class attributes behind the first fields. A framework's dataclasses have hundreds of fields in all."""
    names = _list_field_names(cls) if dataclasses.is_dataclass(cls) else getattr(cls, "model_fields", None)
    if not isinstance(names, tuple | dict):
        return None
    first = [*islice(names, ITEMS_SHOWN_MAX + 1), "__pydantic_extra__"]
    return {name: inspect.getattr_static(cls, name, None) for name in first}


def name_mapped_row(value: object) -> dict[str, object] | None:
    """Return the class and the primary key of a row that `fields_of` would read, and None for any other value."""
    cls: type = type(value)
    return None if "sqlalchemy.orm" not in sys.modules or _list_first_members(cls) is None else name_row(value)


def comparable_fields(instance: object, *, may_load: bool = True) -> dict[str, object]:
    """Return the fields of a dataclass or pydantic model that can identify it. A client among them cannot."""
    fields = fields_of(instance) if may_load else name_mapped_row(instance) or fields_of(instance)
    if not fields:
        return {}
    declared = dataclasses.fields(instance) if dataclasses.is_dataclass(instance) else ()
    ignored = {field.name for field in declared if not field.compare}
    found = {}
    for name, value in fields.items():
        with suppress(TypeError, ValueError, RecursionError):
            if name not in ignored:
                digest(value, may_load=may_load)  # raises for a value that cannot be compared
                found[name] = value
    return found


def digest(value: object, *, may_load: bool = True) -> str:
    """Return a hash that is equal for equal values in every process. Raises TypeError for other values.

    Without ``may_load``, a row counts by its primary key, and a lazy object cannot be compared.
    """
    if may_load or is_plain(value):
        return hash_text(serialize(value)).hex()
    return fingerprint(_comparable(value, may_load=False)).hex()


def can_digest(value: object) -> bool:
    with suppress(TypeError, ValueError, RecursionError):
        return bool(digest(value, may_load=False))
    return False


def serialize(value: object) -> str:
    """Return the text that `digest` hashes."""
    return dump_canonical(value if is_plain(value) else canonicalize(value))


def canonicalize(value: object) -> object:
    """Return the JSON data that stands for a value in its digest."""
    return canonical_data(_comparable(value))


def is_plain(value: Any) -> bool:
    """Return whether a value is its own canonical form, as most conversations are. Checking is cheaper than copying."""
    kind = type(value)
    if kind is dict:
        has_text_keys = _ONLY_TEXT.issuperset(map(type, value))
        return has_text_keys and all(map(is_plain, value.values()))
    if kind is list or kind is tuple:
        return all(map(is_plain, value))
    return kind in OWN_FORM


def _comparable(value: Any, *, may_load: bool = True) -> object:
    """Convert a value so that `fingerprint` accepts it.

    Model calls often take values that `fingerprint` rejects: bytes, sets, classes, and dicts with non-string keys.
    """
    kind = type(value)
    if (kind is dict or kind is list) and not value:  # Most fields of a typed message are empty.
        return kind()
    if kind is list or kind is tuple:
        return [_comparable(each, may_load=may_load) for each in value]
    if kind is dict and _ONLY_TEXT.issuperset(map(type, value)) and OWN_FORM.issuperset(map(type, value.values())):
        return value.copy()
    if not may_load and is_proxy(value):
        raise TypeError("a lazy object is not loaded for a comparison")
    if not may_load and (row := name_mapped_row(value)):
        return row
    if isinstance(value, str):
        return value
    if isinstance(value, float) and not math.isfinite(value):
        return {"$float": str(value)}
    if isinstance(value, (bytes, bytearray, memoryview)):
        return {"$bytes": hashlib.sha256(value).hexdigest()}
    # A name with "<lambda>" or "<locals>" does not identify a function.
    if isinstance(value, type) or (inspect.isfunction(value) and "<" not in value.__qualname__):
        return {"$name": value.__qualname__}
    module = stored_module(str(kind.__module__))
    if module == "tenure.run":  # a run differs in every attempt, and does not distinguish calls
        return {"$name": "Run"}
    if isinstance(value, Set):
        return {"$set": sorted(fingerprint(_comparable(each, may_load=may_load)).hex() for each in value)}
    if isinstance(value, Sequence):
        return [_comparable(each, may_load=may_load) for each in value]
    fields = value if isinstance(value, Mapping) else fields_of(value)
    if fields is None:
        return value
    if module == "tenure.jobs":  # The fields of later releases must not change a recorded call's key.
        later = ("checkpoint", "options", "waits_for_budget")
        fields = {name: each for name, each in fields.items() if each or name not in later}
    converted = {}
    for key, each in fields.items():
        text_key = key if type(key) is str or isinstance(key, str) else f"${fingerprint(_comparable(key)).hex()}"
        converted[text_key] = each if type(each) in OWN_FORM else _comparable(each, may_load=may_load)
    return converted


def captured_by(function: Callable[..., Any], without: Container[str] = ()) -> list[object]:
    """Return the values that a function carries besides its arguments: closure, defaults and bound object."""
    if isinstance(function, functools.partial):
        return [*captured_by(function.func), *function.args, *function.keywords.values()]
    defaults = getattr(function, "__defaults__", None) or ()
    values: list[object] = [getattr(function, "__self__", None), *defaults]
    for at, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with suppress(ValueError):  # the variable is not assigned yet
            if function.__code__.co_freevars[at] not in without:
                values.append(cell.cell_contents)
    return values
