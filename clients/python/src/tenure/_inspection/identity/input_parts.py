"""Takes one value of an input apart, one level deep. input_values.py copies the parts.

An object becomes a dict of its attributes, with its class under `CLASS`. Any other value that JSON lacks becomes a list
that starts with `TAG`. Both markers have a NUL, so that a user's data does not look like them.
"""

from __future__ import annotations

import dataclasses
import decimal
import hashlib
from collections.abc import Callable
from enum import Enum
from types import BuiltinFunctionType, FunctionType, MethodType, SimpleNamespace
from typing import Any

from tenure._base.errors import TenureError
from tenure._base.marks import Mark
from tenure._inspection.changes.objects import is_library
from tenure._inspection.class_marks import kind_of, name_class
from tenure._inspection.codec.error_state import read_state
from tenure._inspection.codec.object_state import by_class, declares_fields, is_native, layout_of
from tenure._inspection.codec.standard_types import BY_CLASS
from tenure._inspection.databases.lazy_values import describe_query, find_target, row_state
from tenure._inspection.identity.captured import list_captured, name_function, read_variables
from tenure._inspection.identity.graph_arguments import blank_generated_ids, is_graph_part, is_message, split_injected
from tenure._inspection.identity.tool_contexts import find_data_attribute
from tenure._jobs.proxies import is_proxy

CLASS = "\0class"
TAG = "\0"
_CONTENT = "\0content"
_MODEL_PARTS = ("__pydantic_extra__", "__pydantic_private__")
_BOOKKEEPING = ("__pydantic_fields_set__", "__fields_set__", "__weakref__", "__dict__")
_ERROR_MARKS = {"_tenure_outcomes", *(each.value for each in Mark)}
_DIGITS_MAX = 100
_WITHOUT_ROUNDING = decimal.Context(prec=decimal.MAX_PREC, Emax=decimal.MAX_EMAX, Emin=decimal.MIN_EMIN)


class Undeclared(Exception):
    """Nothing says whether to compare a value."""


def split(value: Any) -> object:
    """Return a simpler value that stands for this one. Raises Undeclared."""
    cls: type = type(value)
    if is_message(value):
        fields = split_object(value)
        return fields | blank_generated_ids(fields["id"], fields["content"])
    if is_proxy(value):
        return find_target(value)
    if is_graph_part(value):
        return split_injected(value)
    if attribute := find_data_attribute(cls):
        return {CLASS: "context", attribute: getattr(value, attribute)}
    if kind_of(cls) is None and (splitter := _find_splitter(cls)):
        return splitter(value)
    if cls in BY_CLASS:
        return [TAG, cls.__name__, *BY_CLASS[cls].split(value)]
    is_data = kind_of(cls) or declares_fields(cls) or layout_of(cls).base.cls is not object or row_state(value)
    if not is_data or is_native(cls):
        raise Undeclared
    return split_object(value)


def split_object(value: Any) -> dict[str, Any]:
    cls: type = type(value)
    layout = layout_of(cls)
    fields = layout.read(value)
    for name in _MODEL_PARTS:
        if name in fields:
            fields |= fields[name] or {}
    left_out = _list_left_out(cls)
    fields = {name: fields[name] for name in fields if name not in left_out}
    base = layout.base
    if base.cls is tuple and declares_fields(cls):
        fields |= zip(value._fields, value, strict=True)
    elif base.cls is not object:
        content = _SPLITTERS[name_class(base.cls)](value)
        if not fields:
            return content  # type: ignore[no-any-return]
        fields[_CONTENT] = content
    return {CLASS: cls.__name__, **fields}


@by_class
def _list_left_out(cls: type) -> set[str]:
    declared = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    not_compared = [each.name for each in declared if not each.compare]
    return {*_MODEL_PARTS, *_BOOKKEEPING, "_sa_instance_state", "_sa_adapter", *layout_of(cls).cached, *not_compared}


@by_class
def _find_splitter(cls: type) -> Callable[[Any], object] | None:
    """Return the splitter of the nearest base class. A subclass of a container or a scalar may have attributes too."""
    if issubclass(cls, Enum):
        return lambda value: [TAG, cls.__name__, value.value]
    for base in cls.__mro__:
        if splitter := _SPLITTERS.get(name_class(base)):
            may_have_attributes = base is not cls and name_class(base) in _PLAIN and not is_native(cls)
            return None if may_have_attributes else splitter
    return None


def _tag(kind: str, read: Callable[[Any], object] = str) -> Callable[[Any], object]:
    return lambda value: [TAG, kind, read(value)]


def _hash(value: Any) -> str:
    return hashlib.sha256(value).hexdigest()


def _spell_decimal(value: decimal.Decimal) -> str:
    shortest = value.normalize(_WITHOUT_ROUNDING)
    return f"{shortest:f}" if abs(shortest.adjusted()) < _DIGITS_MAX else str(shortest)


def _split_function(function: FunctionType) -> object:
    return {CLASS: name_function(function), **read_variables(list_captured(function))}


def _split_method(method: MethodType | BuiltinFunctionType) -> object:
    return {CLASS: method.__name__, "self": method.__self__}


def _split_error(error: BaseException) -> object:
    """The attributes of a library's error describe its request, and its text says what went wrong."""
    cls = type(error)
    state = {} if is_library(cls.__module__) or isinstance(error, TenureError) else read_state(error)
    own = {name: each for name, each in state.items() if name not in _ERROR_MARKS and not name.startswith("__")}
    return {CLASS: cls.__name__, **own, "args": str(error)}


def _split_array(array: Any) -> object:
    return [TAG, "array", array.shape, str(array.dtype), array.tolist() if array.dtype.hasobject else array.tobytes()]


def _split_secret(secret: Any) -> object:
    """Return only a hash, because an approver sees the copy."""
    return [TAG, "secret", _hash(ascii(secret.get_secret_value()).encode())]


_PLAIN: dict[str, Callable[[Any], Any]] = {
    "builtins.str": str.__str__,
    "builtins.int": int.__int__,
    "builtins.float": float.__float__,
    "builtins.complex": _tag("complex", complex.__repr__),
    "decimal.Decimal": _tag("Decimal", _spell_decimal),
    **dict.fromkeys(("builtins.bytes", "builtins.bytearray"), _tag("bytes", _hash)),
    **dict.fromkeys(("builtins.list", "builtins.tuple", "collections.deque"), list),
    **dict.fromkeys(("builtins.set", "builtins.frozenset"), set),
    **dict.fromkeys(("builtins.dict", "collections.OrderedDict", "collections.defaultdict"), dict),
    "collections.Counter": dict,
}
_SPLITTERS: dict[str, Callable[[Any], Any]] = _PLAIN | {
    **dict.fromkeys(("datetime.date", "datetime.datetime", "datetime.time"), _tag("time", lambda at: at.isoformat())),
    "datetime.timedelta": _tag("timedelta", lambda span: [span.days, span.seconds, span.microseconds]),
    "builtins.memoryview": bytes,
    "builtins.mappingproxy": dict,
    "builtins.BaseException": _split_error,
    **dict.fromkeys(("builtins.type", "builtins.module"), _tag("name", lambda value: value.__name__)),
    **dict.fromkeys(("types.GenericAlias", "types.UnionType", "typing._Final", "builtins.ellipsis"), _tag("type")),
    name_class(FunctionType): _split_function,
    **dict.fromkeys(map(name_class, (MethodType, BuiltinFunctionType)), _split_method),
    "functools.partial": lambda call: {CLASS: "partial", "func": call.func, "args": call.args, **call.keywords},
    "functools._lru_cache_wrapper": lambda function: function.__wrapped__,
    name_class(SimpleNamespace): lambda value: {CLASS: "namespace", **vars(value)},
    **dict.fromkeys(("_io.BytesIO", "_io.StringIO"), _tag("buffer", lambda file: file.getvalue())),
    **dict.fromkeys(("uuid.UUID", "bson.ObjectId"), _tag("ID")),
    "pathlib.PurePath": _tag("path"),
    "datetime.tzinfo": _tag("zone"),
    **dict.fromkeys(("httpx.URL", "httpx2.URL", "yarl.URL", "pydantic.NameEmail"), _tag("address")),
    **dict.fromkeys(("pydantic._BaseUrl", "pydantic._BaseMultiHostUrl", "pydantic_core.Url"), _tag("address")),
    **dict.fromkeys(("pydantic._SecretBase", "pydantic.SecretField"), _split_secret),
    **dict.fromkeys(("asyncpg.Record", "sqlalchemy.Row", "sqlite3.Row"), list),
    "sqlalchemy.RowMapping": lambda row: {str(name): each for name, each in row.items()},
    "django.Promise": str,
    "django.QuerySet": _tag("query", describe_query),
    "google.Message": _tag("message", lambda it: [it.DESCRIPTOR.full_name, it.SerializeToString(deterministic=True)]),
    "numpy.ndarray": _split_array,
    "numpy.generic": lambda value: value.item(),
    "pandas.NDFrame": _tag("frame", lambda frame: [*map(list, frame.axes), frame.to_numpy()]),
    "pandas.NAType": _tag("missing"),
    "stripe.StripeObject": lambda value: value.to_dict(),
}
