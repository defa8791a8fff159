"""Reads and writes the attributes of instances directly, so that constructors and validators do not run twice."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable
from functools import cached_property, lru_cache
from types import BuiltinFunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any, Generic, NamedTuple, TypeVar

from tenure._inspection.codec.standard_types import base_of

T = TypeVar("T")

_HEAP_TYPE = 1 << 9
_IMMUTABLE_TYPE = 1 << 8
_RESOURCE_METHODS = ("__enter__", "__aenter__", "close", "aclose")
PLAIN_BASES = (str, bytes, int, float, list, tuple, dict, set, frozenset)
_CACHED_HASH = "_attrs_cached_hash"


def by_class(function: Callable[[type], T]) -> Callable[[type], T]:
    return lru_cache(maxsize=1_024)(function)


def has(cls: type, name: str) -> bool:
    """Return whether a class defines or inherits a name, without asking its metaclass."""
    return any(name in vars(each) for each in cls.__mro__)


def is_model(cls: type) -> bool:
    """Return whether a class is a pydantic model, of version 1 or 2."""
    return has(cls, "__pydantic_fields_set__") or has(cls, "__fields_set__")


@by_class
def declares_fields(cls: type) -> bool:
    """Return whether a class is a pydantic model, a dataclass, an attrs class or a named tuple."""
    return is_model(cls) or any(has(cls, name) for name in ("__dataclass_fields__", "__attrs_attrs__", "_fields"))


class Obstacle(NamedTuple):
    cause: str  # It follows the name of the object.
    advice: str


def obstacle(cls: type) -> Obstacle | None:
    """Return why instances of a class cannot be stored, or None if they can.

    The decoder makes this check too. Otherwise, stored data could name a class with a finalizer and so cause that
    finalizer to run.
    """
    is_lazy = any(has(cls, name) for name in ("__next__", "__anext__", "__await__"))
    # An iterator with ``__enter__``, such as a file, is reported as a resource below.
    if is_lazy and not has(cls, "__enter__"):
        return Obstacle("produces its values later", "Await it, or collect its items in a list")
    if _is_resource(cls):
        return Obstacle("is a client or an open resource", "Return the data that you read from it")
    if has(cls, "get_secret_value"):
        return Obstacle("is a secret, and stored results are not encrypted", "Leave it out of the result")
    if has(cls, "__call__") and not declares_fields(cls) and base_of(cls).cls not in PLAIN_BASES:
        return Obstacle("is code, not data", "Leave it out of the result")
    if is_native(cls):
        return Obstacle("keeps its state outside of Python attributes", "Convert it to lists, dicts or a dataclass")
    return None


@by_class
def _is_resource(cls: type) -> bool:
    """Return whether a class has a finalizer, is an iterator, or can be closed and declares no fields."""
    if has(cls, "__del__") or has(cls, "__next__"):
        return True
    can_close = any(callable(vars(each).get(name)) for each in cls.__mro__ for name in _RESOURCE_METHODS)
    return can_close and not declares_fields(cls)


def may_hold_credentials(cls: type, state: dict[str, Any]) -> bool:
    """Return whether an object with these attributes is a client or a request."""
    if declares_fields(cls):
        return False
    return "api_key" in state or {"method", "url", "headers"} <= state.keys()


def holds_access(value: object) -> bool:
    """Return whether a value is a client, an open resource, a request or a secret, as opposed to data."""
    cls = type(value)
    # A plain iterator produces data, although `_is_resource` includes it.
    if has(cls, "__next__") and not has(cls, "__enter__"):
        return False
    return _is_resource(cls) or has(cls, "get_secret_value") or may_hold_credentials(cls, _instance_dict(value) or {})


def _own_classes(cls: type) -> list[type]:
    """Return a class and its bases, without its nearest standard type and the bases of that."""
    inherited = base_of(cls).cls.__mro__
    return [each for each in cls.__mro__ if each not in inherited]


@by_class
def is_native(cls: type) -> bool:
    """Return whether a class or a base is compiled, and so may have state that no attribute shows."""
    return cls is object or any(map(_is_compiled, _own_classes(cls)))


def _is_compiled(cls: Any) -> bool:
    # These classes and the built-in exceptions may be compiled, but all of their state can be stored.
    if cls in (Generic, SimpleNamespace):
        return False
    if issubclass(cls, BaseException) and cls.__module__ == "builtins":
        return False
    # A class that is written in Python is always a mutable heap type.
    is_heap_type = cls.__flags__ & _HEAP_TYPE
    if not is_heap_type or cls.__flags__ & _IMMUTABLE_TYPE:
        return True
    return isinstance(vars(cls).get("__new__"), BuiltinFunctionType)


class Layout:
    """Reads and writes the attributes of one class's instances, in ``__dict__`` and in slots."""

    def __init__(self, cls: type) -> None:
        members: list[tuple[str, Any]] = []
        for each in reversed(_own_classes(cls)):
            # Every class that is written in Python is a heap type. The members of built-in types are left out.
            if each.__flags__ & _HEAP_TYPE:
                members += vars(each).items()
        self.base = base_of(cls)
        self.is_model = is_model(cls)
        self.declares_fields = declares_fields(cls)
        self.cached = {name for name, member in members if type(member) is cached_property}
        self._slots = {name: member for name, member in members if type(member) is MemberDescriptorType}

    def read(self, value: object) -> dict[str, Any]:
        """Return an object's attributes by name."""
        attributes = _instance_dict(value)
        # A dict subclass may use itself as its __dict__, to offer attribute access. Store only a marker in that case,
        # instead of a second copy of the items.
        state = {"__dict__": None} if attributes is value else dict(attributes or {})
        for name, slot in self._slots.items():
            try:
                state[name] = slot.__get__(value)
            except AttributeError:
                continue
        # `typing` adds this to an object that was created as ``Box[int]()``. It is a type, and not data.
        state.pop("__orig_class__", None)
        if _CACHED_HASH in state:  # Clear a cached hash, because it would be wrong in another process.
            state[_CACHED_HASH] = None
        return state

    def write(self, value: object, state: dict[str, Any]) -> None:
        """Set an object's attributes. An attribute whose slot no longer exists is skipped."""
        attributes = _instance_dict(value)
        for name, each in state.items():
            if name == "__dict__":
                # This is the marker of `read` for a dict that is its own ``__dict__``.
                object.__setattr__(value, name, value)
            elif name in self._slots:
                self._slots[name].__set__(value, each)
            elif attributes is not None:
                attributes[name] = each


layout_of = by_class(Layout)


def _instance_dict(value: object) -> dict[str, Any] | None:
    try:
        found: dict[str, Any] = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return None
    return found


def add_defaults(cls: Any, state: dict[str, Any]) -> None:
    """Add the defaults of the fields that a class has gained since the state was stored."""
    if is_model(cls):
        _add_model_defaults(cls, state)
    elif dataclasses.is_dataclass(cls):
        _add_dataclass_defaults(cls, state)
    else:
        _add_attrs_defaults(cls, state)


def _add_model_defaults(cls: Any, state: dict[str, Any]) -> None:
    version_2 = has(cls, "__pydantic_fields_set__")
    fields = cls.model_fields if version_2 else cls.__fields__
    for name, field in fields.items():
        if name in state:
            continue
        is_required = field.is_required() if version_2 else field.required
        if is_required:
            continue
        if field.default_factory is None:
            state[name] = field.get_default()
        elif getattr(field, "default_factory_takes_validated_data", False):
            state[name] = field.default_factory(state)
        else:
            state[name] = field.default_factory()
    if version_2:
        _add_private_defaults(cls, state)


def _add_dataclass_defaults(cls: Any, state: dict[str, Any]) -> None:
    for field in dataclasses.fields(cls):
        if field.name in state:
            continue
        if field.default_factory is not dataclasses.MISSING:
            state[field.name] = field.default_factory()
        elif field.default is not dataclasses.MISSING:
            state[field.name] = field.default


def _add_attrs_defaults(cls: Any, state: dict[str, Any]) -> None:
    for field in inspect.getattr_static(cls, "__attrs_attrs__", ()):
        # attrs is not imported, so its classes are recognized by name. ``_Nothing`` means that there is no default.
        if field.name in state or type(field.default).__name__ == "_Nothing":
            continue
        if type(field.default).__name__ != "Factory":
            state[field.name] = field.default
        elif not field.default.takes_self:
            state[field.name] = field.default.factory()


def _add_private_defaults(cls: Any, state: dict[str, Any]) -> None:
    """Add the defaults of the private attributes that a pydantic 2 model has gained since it was stored."""
    for name, attribute in cls.__private_attributes__.items():
        private = state.get("__pydantic_private__") or {}
        state["__pydantic_private__"] = private
        if name in private or getattr(attribute, "default_factory_takes_validated_data", False):
            continue
        if attribute.default_factory is not None:
            private[name] = attribute.default_factory()
        elif type(attribute.default).__name__ != "PydanticUndefinedType":
            private[name] = attribute.get_default()
