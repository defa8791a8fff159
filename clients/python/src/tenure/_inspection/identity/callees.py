"""Identifies an idempotent function and its object, so that a key's result answers no other function or object."""

from __future__ import annotations

import ast
import functools
import inspect
import textwrap
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from tenure._base.fingerprint import fingerprint_call, register_definition
from tenure._inspection.databases.lazy_values import name_row
from tenure._inspection.identity.arguments import digest
from tenure._inspection.identity.instances import plain_data, public_attributes
from tenure._jobs.proxies import is_proxy

__all__ = ["Callee"]

# A minifier may have chosen a shorter name, so TypeScript compares none.
NAME_LENGTH_MIN = 3
CLOCK_DISTANCE_MAX_S = 365 * 86_400
_CHANGING_METHODS = ("add", "append", "clear", "extend", "pop", "remove", "setdefault", "update")
_LOADED_AT = time.monotonic()


class Callee:
    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self._inner = inspect.unwrap(function.func if isinstance(function, functools.partial) else function)
        path = getattr(self._inner, "__qualname__", type(self._inner).__qualname__).rpartition("<locals>.")[2]
        name = path.rpartition(".")[2]
        code = getattr(self._inner, "__code__", None)
        if code is not None and name == "<lambda>":
            name = ""
            path = repr((code.co_code, code.co_names, [each for each in code.co_consts if isinstance(each, str)]))
        # Python's ``send_mail`` may share a key with TypeScript's ``sendMail``.
        self._name = name.replace("_", "").lower() if len(name) >= NAME_LENGTH_MIN else ""
        self._definition = register_definition(f"{code.co_filename if code else ''} {path}")

    def fingerprint(self, arguments: object, instance: object) -> bytes:
        """Return the fingerprint of a call. Raises TypeError for arguments that cannot be compared."""
        return fingerprint_call(arguments, self._name, self._definition, self._digest(instance))

    def _digest(self, instance: Any) -> str:
        """Return a digest of an object's class and public plain data, without what differs between equal calls."""
        if instance is None:
            return ""
        cls = instance if isinstance(instance, type) else type(instance)
        uses = _find_uses(getattr(self._inner, "__func__", self._inner), cls)
        fields = {
            name: _name_row(each) or each
            for name, each in (_name_row(instance) or public_attributes(instance)).items()
            if not is_proxy(each) and not uses.is_bookkeeping(name, each) and not _is_clock_value(name, each)
        }
        # A lazily created client is None at first, and no plain data later.
        return digest([cls.__name__, plain_data({name: each for name, each in fields.items() if each is not None})])


def _name_row(value: Any) -> dict[str, object] | None:
    """Return the primary key of a database row, whose other fields the work itself may change."""
    is_django_model = hasattr(type(value), "_meta") and hasattr(type(value), "pk")
    return {"$row": str(value.pk)} if is_django_model and value.pk is not None else name_row(value)


def _is_clock_value(name: str, value: object) -> bool:
    if not isinstance(value, int | float) or name.lower().endswith("id"):
        return isinstance(value, datetime)
    now = time.time()
    is_unix_time = any(abs(value - round(now) * unit) < CLOCK_DISTANCE_MAX_S * unit for unit in (1, 10**3, 10**9))
    return is_unix_time or (_LOADED_AT <= value <= time.monotonic() and value != round(value, 4))


@dataclass(slots=True)
class _Uses:
    """The attributes that a method uses, itself or through the other methods that it calls."""

    changed: set[str] = field(default_factory=set)
    named: set[str] = field(default_factory=set)
    may_read_all: bool = False
    counted: set[str] = field(default_factory=set)  # with ``+=``, in any method of the class

    def is_bookkeeping(self, name: str, value: object) -> bool:
        """Return whether the method changes an attribute, or ignores one that is a counter or a log."""
        is_ignored = not self.may_read_all and name not in self.named
        return name in self.changed or (is_ignored and (name in self.counted or isinstance(value, list | set | deque)))


@functools.lru_cache(maxsize=256)
def _find_uses(function: Any, cls: type) -> _Uses:
    uses = _Uses()
    members = {name: getattr(each, "fget", each) for base in cls.__mro__[-2::-1] for name, each in vars(base).items()}
    for each in filter(inspect.isfunction, members.values()):
        uses.counted |= {_attribute_in(node.target) for node in _parse(each) if isinstance(node, ast.AugAssign)}

    methods = [function]
    for method in methods:  # The list grows while it is read.
        nodes = _parse(method)
        names = [_attribute_in(node) for node in nodes if isinstance(node, ast.Attribute)]
        # A ``self`` without an attribute, as in ``render(self)``, lets other code read every attribute.
        mentions = sum(isinstance(node, ast.Name) and node.id in ("self", "super") for node in nodes)
        uses.may_read_all |= not nodes or mentions > sum(map(bool, names))
        methods += [members[name] for name in set(names) - uses.named if inspect.isfunction(members.get(name))]
        uses.named.update(names)
        for node in nodes:
            match node:
                case ast.Call(func=ast.Attribute(value=target, attr=name)) if name in _CHANGING_METHODS:
                    uses.changed.add(_attribute_in(target))
                case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                    uses.changed.add(_attribute_in(node))
    return uses


def _parse(function: Any) -> list[ast.AST]:
    """Return all nodes of a function, or none if it has no source."""
    try:
        return list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))))
    except (OSError, SyntaxError, TypeError):
        return []


def _attribute_in(node: ast.AST) -> str:
    """Return the ``x`` of ``self.x`` or ``self.x[...]``, and "" for any other node."""
    match node:
        case ast.Attribute(value=ast.Name(id="self"), attr=name):
            return name
        case ast.Subscript(value=inner):
            return _attribute_in(inner)
    return ""
