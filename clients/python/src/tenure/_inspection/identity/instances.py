"""The public plain data of an object, as stored keys and the digests of older releases have it. It must not change."""

from __future__ import annotations

import ast
import dataclasses
import functools
import inspect
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from types import FunctionType, ModuleType
from typing import Any
from uuid import UUID

from tenure._base.credentials import MASK, is_credential, mask_text, name_of_pair
from tenure._inspection.codec.object_state import layout_of
from tenure._inspection.identity.arguments import digest, fields_of
from tenure._jobs.proxies import is_proxy


def public_attributes(instance: Any) -> dict[str, object]:
    """Return an object's public attributes, without its caches and tallies."""
    if instance is None or isinstance(instance, type | ModuleType):
        return {}
    cls: type = type(instance)
    layout = layout_of(cls)
    attributes = layout.read(instance) | (fields_of(instance) or {})
    if isinstance(instance, tuple) and hasattr(instance, "_asdict"):
        attributes |= instance._asdict()
    elif layout.base.cls is not object:
        # The class derives from a standard type, such as str or dict, whose content no attribute shows.
        attributes["$value"] = layout.base.build(layout.base.cls, *layout.base.split(instance))
    declared = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    not_compared = {each.name for each in declared if not each.compare}
    ignored = not_compared | layout.cached | _find_tallies(cls)
    return {name: each for name, each in attributes.items() if not name.startswith("_") and name not in ignored}


def naming_attributes(instance: object) -> dict[str, object]:
    """Return the texts, numbers and IDs among an object's public attributes.

    Other attributes, such as times and collections, are left out because they change between attempts.
    """
    attributes = [(name, each) for name, each in public_attributes(instance).items() if not is_proxy(each)]
    return plain_data({name: each for name, each in attributes if isinstance(each, str | int | Decimal | UUID | Enum)})


def plain_data(fields: Mapping[Any, object], enclosing: tuple[int, ...] = ()) -> dict[Any, object]:
    """Return the fields that are plain data, in full but with credentials masked."""
    found: dict[Any, object] = {}
    for name, value in list(fields.items()):
        with suppress(TypeError, ValueError, RecursionError):
            digest(name)  # raises for a key that is no plain data
            # A number is taken for a setting or a count, whatever its name.
            is_secret = isinstance(name, str) and is_credential(name) and not isinstance(value, int | float)
            found[name] = MASK if is_secret else _plain_value(value, enclosing)
    return found


def _plain_value(value: object, enclosing: tuple[int, ...]) -> object:
    """Return a masked copy, or raise if it is no plain data. ``enclosing`` has the ids of the values around it."""
    if id(value) in enclosing:
        raise ValueError("the value contains itself")
    enclosing = (*enclosing, id(value))
    if isinstance(value, str):
        return mask_text(value)
    if isinstance(value, Mapping):
        return plain_data(value, enclosing)
    if fields_of(value) is not None or (isinstance(value, tuple) and hasattr(value, "_asdict")):
        return plain_data(public_attributes(value), enclosing)
    name = name_of_pair(value)
    if is_credential(name):
        return [name, MASK]
    if isinstance(value, list | tuple):
        # Going through `plain_data` drops only the items that are no plain data, and not the whole list.
        return list(plain_data(dict(enumerate(value)), enclosing).values())
    digest(value)  # raises for a value that is no plain data
    return value


@functools.lru_cache(maxsize=256)
def _find_tallies(cls: type) -> frozenset[str]:
    """Return the attributes that the methods only count up or append to, such as the number of emails sent."""
    tallied: set[str] = set()
    read: set[str] = set()
    for method in _list_methods(cls):
        try:
            tree = ast.parse(textwrap.dedent(inspect.getsource(method)))
        except (OSError, SyntaxError, TypeError):
            if method.__name__.startswith("__"):  # generated, as for a dataclass
                continue
            # A method without source may read any attribute.
            return frozenset()
        nodes = list(ast.walk(tree))
        updated = set(map(_updated_by, nodes))
        uses = [each for each in nodes if isinstance(each, ast.Attribute) and _is_self(each.value)]
        # A ``self`` without an attribute, as in ``render(self)``, lets other code read every attribute.
        has_bare_self = sum(map(_is_self, nodes)) > len(uses)
        if has_bare_self:
            return frozenset()
        tallied |= {each.attr for each in uses if each in updated}
        read |= {each.attr for each in uses if each not in updated and isinstance(each.ctx, ast.Load)}
    # A method that reads ``self.__dict__`` reads every attribute.
    return frozenset() if "__dict__" in read else frozenset(tallied - read)


def _list_methods(cls: type) -> Iterator[FunctionType]:
    """Yield the functions of a class and its bases, including those behind properties and decorators."""
    for base in cls.__mro__:
        for member in list(vars(base).values()):
            candidates = (member, *(getattr(member, name, None) for name in ("fget", "func", "__wrapped__")))
            yield from (each for each in candidates if isinstance(each, FunctionType))


def _updated_by(node: ast.AST) -> ast.AST | None:
    """Return the ``x`` of ``x += ...`` or ``x.append(...)``, and None for any other node."""
    match node:
        case ast.AugAssign(target=target) | ast.Call(func=ast.Attribute(value=target, attr="append")):
            return target
    return None


def _is_self(node: ast.AST) -> bool:
    return isinstance(node, ast.Name) and node.id == "self"
