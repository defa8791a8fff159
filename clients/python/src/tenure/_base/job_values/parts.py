"""Reads the parts of containers, dataclasses and pydantic models, without importing pydantic."""

from __future__ import annotations

import dataclasses
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from functools import lru_cache
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin

T = TypeVar("T")

PRIVATE_CREDENTIAL = re.compile(
    r"_(\w*_)?(client|requestor|api_key|secret|secret_key|password|credentials?|access_token|auth)"
)
SETS = (set, frozenset)
COLLECTIONS = (list, tuple, deque, *SETS)
SCALARS = frozenset({str, int, float, bool, type(None)})

# The names, keys and indexes that lead to a value.
Path = tuple[object, ...]


class Unencodable(Exception):
    """A part of a value cannot be stored. ``problem`` never quotes the part, which may be secret."""

    def __init__(self, path: Path, problem: str) -> None:
        self.path = path
        self.problem = problem


class Part(NamedTuple):
    name: object
    key: object  # the alias, or else the name
    value: Any
    # A field that is declared as secret may hold plain text, because an assignment is not validated.
    is_secret_field: bool = False


def _per_class(function: Callable[[type], T]) -> Callable[[type], T]:
    """Cache a fact about a class. Looking up a missing attribute of a model's class is slow."""
    return lru_cache(maxsize=512)(function)


@_per_class
def is_secret_class(cls: type) -> bool:
    return hasattr(cls, "get_secret_value")


def secret_error(path: Path) -> Unencodable:
    return Unencodable(path, "is a secret, and stored values are not encrypted. Leave it out, or pass its name")


def check_field(part: Part, path: Path) -> None:
    """Reject a field that is declared as secret, unless it holds None or an empty container."""
    if not part.is_secret_field or part.value is None:
        return
    if not isinstance(part.value, (dict, *COLLECTIONS)) or part.value:
        raise secret_error(path)


def _declares_secret(hint: object) -> bool:
    """Return whether a type allows only secrets and None, also as the items of a container."""
    origin = get_origin(hint)
    if isinstance(cls := origin or hint, type) and is_secret_class(cls):
        return True
    members = [each for each in get_args(hint) if each not in (type(None), ...)]
    if origin is Annotated:
        members = members[:1]
    elif origin in (dict, Mapping):
        members = members[1:]
    return bool(members) and all(map(_declares_secret, members))


@_per_class
def is_model(cls: type) -> bool:
    """Return whether pydantic serializes a class. A plain dataclass may inherit a serializer that lacks its fields."""
    return {"__pydantic_serializer__", "__pydantic_decorators__"} <= vars(cls).keys() or is_v1_model(cls)


@_per_class
def is_v1_model(cls: type) -> bool:
    return hasattr(cls, "__custom_root_type__")


@_per_class
def has_fields(cls: type) -> bool:
    return dataclasses.is_dataclass(cls) or is_model(cls)


@_per_class
def is_wrapper(cls: type) -> bool:
    """Return whether an instance is written as its only part, like an enum or a root model."""
    marks = ("__pydantic_root_model__", "__custom_root_type__")
    return issubclass(cls, Enum) or any(getattr(cls, mark, False) for mark in marks)


def stored_parts(value: Any) -> Iterator[Part]:
    """Yield the items or fields of a value, except excluded and computed fields. Other values have no parts."""
    cls = type(value)
    if isinstance(value, Enum):
        yield Part("value", "value", value.value)
    elif is_model(cls):
        yield from _v1_fields(value) if is_v1_model(cls) else _model_fields(value)
    elif isinstance(value, Mapping):
        yield from (Part(key, key, item) for key, item in value.items())
    elif isinstance(value, COLLECTIONS):
        yield from (Part(index, index, item) for index, item in enumerate(value))
    elif dataclasses.is_dataclass(cls):
        for name, key, is_secret in _declared_fields(cls):
            if hasattr(value, name):  # A field with init=False may be unset.
                yield Part(name, key, getattr(value, name), is_secret)


@_per_class
def computed_names(cls: type) -> dict[str, str]:
    """Return the names of a model's computed fields, by their keys in its JSON."""
    declared = getattr(getattr(cls, "__pydantic_decorators__", None), "computed_fields", {})
    fields = getattr(cls, "__pydantic_computed_fields__", None) or {name: each.info for name, each in declared.items()}
    return {field.alias or name: name for name, field in fields.items()}


@_per_class
def _declared_fields(cls: Any) -> list[tuple[str, str, bool]]:
    """Return the name and the key of each field that is not excluded, and whether it is declared as secret."""
    if not is_model(cls):
        return [
            (each.name, each.name, _declares_secret(each.type) or bool(PRIVATE_CREDENTIAL.fullmatch(each.name)))
            for each in dataclasses.fields(cls)
        ]
    fields = cls.__pydantic_fields__ if hasattr(cls, "__pydantic_fields__") else cls.model_fields
    return [
        (name, field.serialization_alias or field.alias or name, _declares_secret(field.annotation))
        for name, field in fields.items()
        if not field.exclude
    ]


def _model_fields(model: Any) -> Iterator[Part]:
    state = getattr(model, "__dict__", {})  # Reading a deprecated field as an attribute would warn.
    for name, key, is_secret in _declared_fields(type(model)):
        yield Part(name, key, state[name] if name in state else getattr(model, name, None), is_secret)
    yield from stored_parts(getattr(model, "__pydantic_extra__", None) or {})


def _v1_fields(model: Any) -> Iterator[Part]:
    for name, value in vars(model).items():
        field = model.__fields__.get(name)
        if field is None:
            yield Part(name, name, value)
        elif field.field_info.exclude is not True:
            yield Part(name, field.alias, value, _declares_secret(field.outer_type_))
