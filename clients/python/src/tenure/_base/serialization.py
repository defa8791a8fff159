"""Serializers for function results. Results are stored as JSON and restored to the annotated return type."""

from __future__ import annotations

import inspect
import json
import types
from collections.abc import Awaitable, Callable, Coroutine
from typing import (
    Annotated,
    Any,
    Literal,
    Protocol,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

from tenure._base import errors

# Types that are stored as plain JSON, without pydantic. `Any` is listed because it is a class since Python 3.11.
_PLAIN = (str, int, float, bool, dict, list, tuple, type(None), object, Any)


class Serializer(Protocol):
    """The interface for storing results. ``loads`` must not execute code, because others may have written the data."""

    def dumps(self, value: Any, /) -> bytes: ...
    def loads(self, data: bytes, /) -> Any: ...


class JsonSerializer:
    """The default serializer. It raises TypeError for a value that is not JSON-serializable."""

    def __init__(self, hint: Any = Any) -> None:
        self._hint = hint

    def dumps(self, value: Any, /) -> bytes:
        return json.dumps(value, allow_nan=False, separators=(",", ":")).encode()

    def loads(self, data: bytes, /) -> Any:
        return _restore_shape(json.loads(data), self._hint) if data else None


class TypedSerializer:
    """A serializer that uses pydantic, for return types such as pydantic models, dataclasses and datetimes."""

    def __init__(self, hint: Any) -> None:
        self._hint = hint
        self._adapter: Any = None

    def _pydantic(self) -> Any:
        if self._adapter is None:
            try:
                from pydantic import TypeAdapter
            except ImportError:
                message = f"{self._hint} is not JSON-serializable, and pydantic is not installed"
                raise errors.UnsupportedType(message) from None
            self._adapter = TypeAdapter(self._hint)
        return self._adapter

    def dumps(self, value: Any, /) -> bytes:
        data: bytes = self._pydantic().dump_json(value, warnings="error")
        return data

    def loads(self, data: bytes, /) -> Any:
        # The data is empty if an operator marked the effect as done without giving a result.
        return self._pydantic().validate_json(data) if data else None


def serializer_for(function: Callable[..., Any]) -> Serializer:
    """Choose a serializer by the function's return annotation. The default is plain JSON."""
    hint = return_hint(function)
    return JsonSerializer(hint) if _is_plain(hint) else TypedSerializer(hint)


def return_hint(function: Callable[..., Any]) -> Any:
    """Return the annotated type of a function's result, after awaiting it; Any if there is none."""
    hint = type_hints(function).get("return", Any)
    return get_args(hint)[-1] if get_origin(hint) in (Awaitable, Coroutine) else hint


def _restore_shape(value: Any, hint: Any) -> Any:
    """Restore the tuples and numeric keys that ``hint`` calls for, which JSON has turned into lists and strings."""
    origin = get_origin(hint) or hint
    arguments = get_args(hint)
    if origin in (Union, types.UnionType):
        # If the value fits several members of the union, its original type is unknown, and it stays as it is.
        fitting = [each for each in arguments if _fits(value, get_origin(each) or each)]
        return _restore_shape(value, fitting[0]) if len(fitting) == 1 else value
    if origin in (list, tuple) and isinstance(value, list):
        has_type_for_each = origin is tuple and Ellipsis not in arguments and len(arguments) == len(value)
        if has_type_for_each:
            return tuple(map(_restore_shape, value, arguments))
        item_hint = arguments[0] if arguments else Any
        return origin(map(_restore_shape, value, [item_hint] * len(value)))
    if origin is dict and isinstance(value, dict) and arguments:
        return {_restore_key(name, arguments[0]): _restore_shape(each, arguments[1]) for name, each in value.items()}
    return value


def _restore_key(name: str, kind: Any) -> object:
    try:
        return kind(name) if kind in (int, float) else name
    except ValueError:  # The key is not a number, despite the annotation, so keep it as text.
        return name


def _fits(value: Any, kind: Any) -> bool:
    """Return whether a JSON list or object can stand for the container type ``kind``."""
    if isinstance(value, list):
        return kind in (list, tuple)
    return isinstance(value, dict) and kind is dict


def yields(function: Callable[..., Any]) -> bool:
    """Return whether ``function`` is a generator function, whose body does not run when it is called."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def type_hints(function: Callable[..., Any]) -> dict[str, Any]:
    """Return a function's type hints, or {} if they cannot be evaluated, as with imports under TYPE_CHECKING."""
    try:
        return get_type_hints(inspect.unwrap(function))
    except Exception:  # noqa: BLE001  evaluating an annotation can raise anything
        return {}


def _is_plain(hint: Any) -> bool:
    """Return whether to use plain JSON, because JSON can restore this type or the hint is too vague for pydantic."""
    origin = get_origin(hint)
    if origin in (Union, types.UnionType, list, dict, tuple):
        return all(_is_plain(each) for each in get_args(hint))
    if origin is Annotated:
        return _is_plain(get_args(hint)[0])
    if origin is Literal:
        return True
    if not isinstance(hint, type):  # The hint is no class, such as a type variable.
        return True
    return hint in _PLAIN or is_typeddict(hint)


def encode_value(value: object, what: str) -> bytes:
    """Encode a value: None as empty bytes, bytes unchanged, text as UTF-8, and anything else as JSON.

    A lone surrogate, which models sometimes produce, becomes a question mark. Raises UnsupportedType, naming ``what``,
    if the value is not JSON-serializable.
    """
    if value is None:
        return b""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    try:
        return value.encode("utf-8", "replace") if isinstance(value, str) else JsonSerializer().dumps(value)
    except (TypeError, ValueError, RecursionError) as error:
        message = f"the {what} can be bytes, text, None or a JSON-serializable value: {error}"
        raise errors.UnsupportedType(message, facts={"field": what}) from error
