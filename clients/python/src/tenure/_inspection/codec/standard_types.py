"""The standard-library types that stored results can contain: how each is split into parts and built again.

Both directions use the methods of the standard type, so they work for subclasses without running a subclass's code.
"""

from __future__ import annotations

import copy
import ipaddress
import logging
import re
import threading
import time as time_module
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from pathlib import PosixPath, PurePosixPath, PureWindowsPath, WindowsPath
from types import FunctionType, MappingProxyType, SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

log = logging.getLogger("tenure")


class Standard(NamedTuple):
    """The codec for one standard type. ``build(cls, *split(value))`` recreates the value as an instance of ``cls``."""

    tag: str
    cls: type
    split: Callable[[Any], Iterable[Any]]
    build: Callable[..., Any]


class _Default:
    """A ``defaultdict`` factory that returns a fixed value. It replaces a lambda, which cannot be stored."""

    def __init__(self, value: object) -> None:
        self.value = value

    def __call__(self) -> object:
        return copy.deepcopy(self.value)


_FACTORIES = {
    cls.__name__: cls
    for cls in (bool, int, float, str, bytes, list, tuple, set, dict, deque, Counter, OrderedDict, Decimal, timedelta)
}


def _split_factory(factory: Any) -> str | list[object] | None:
    """Return the stored form of a ``defaultdict``'s factory: a standard type's name, ``[default]``, or None."""
    if factory is None:
        return None
    if any(factory is each for each in _FACTORIES.values()):
        return str(factory.__name__)
    if isinstance(factory, _Default):
        return [factory.value]
    if isinstance(factory, FunctionType) and not factory.__closure__:
        # A lambda that uses only these names has no side effect, so it can be called to get its value.
        harmless = {*_FACTORIES, "collections", "defaultdict"}
        if factory.__name__ == "<lambda>" and harmless.issuperset(factory.__code__.co_names):
            return [factory()]
    log.warning(
        "A defaultdict is stored without its factory %r. Later attempts get its items, but no default.", factory
    )
    return None


def _split_defaultdict(value: defaultdict[Any, Any]) -> list[object]:
    return [_split_factory(value.default_factory), dict(dict.items(value))]


def _build_defaultdict(cls: Any, factory: Any, items: dict[Any, Any]) -> Any:
    if isinstance(factory, str):
        factory = _FACTORIES[factory]
    elif factory is not None:  # The stored form is ``[default]``.
        factory = _Default(*factory)
    return _build_with_init(defaultdict)(cls, factory, items)


def _build_ordered(cls: Any, items: dict[Any, Any]) -> Any:
    value = OrderedDict.__new__(cls)
    for key, item in items.items():
        OrderedDict.__setitem__(value, key, item)
    return value


def _split_zone(value: datetime | time) -> list[object]:
    """Return the time zone's IANA key (or None), UTC offset and name. Third-party zones decode as standard ones."""
    zone = value.tzinfo
    offset = value.utcoffset()
    key = getattr(zone, "key", None)
    if key is None and isinstance(value, datetime):
        key = _find_pytz_key(value, offset)
    if not isinstance(key, str):
        key = None
    name = None if offset is None else value.tzname()
    return [key, offset, name]


def _find_pytz_key(value: datetime, offset: timedelta | None) -> str | None:
    """Return the IANA key of a pytz time zone, if the standard zone of that name gives the same offset."""
    key = getattr(value.tzinfo, "zone", None)
    if not isinstance(key, str):
        return None
    standard = _build_zone(key, offset, None)
    return key if datetime.replace(value, tzinfo=standard).utcoffset() == offset else None


def _build_zone(key: str | None, offset: timedelta | None, name: str | None) -> tzinfo | None:
    if key is not None:
        try:
            return ZoneInfo(key)
        except ZoneInfoNotFoundError:
            log.warning("The time zone %s is not installed. A stored time keeps its UTC offset instead.", key)
    if offset is None:
        return None
    # Do not pass a name that Python has only derived from the offset, such as "UTC+01:00".
    unnamed = timezone(offset)
    return unnamed if name in (None, unnamed.tzname(None)) else timezone(offset, str(name))


def _split_time(value: time | datetime) -> list[object]:
    zone = [] if value.tzinfo is None else _split_zone(value)
    return [value.hour, value.minute, value.second, value.microsecond, value.fold, *zone]


def _build_with_zone(base: Any) -> Callable[..., Any]:
    count = 7 if base is datetime else 4  # the numbers from the year, or from the hour, to the microsecond

    def build(cls: Any, *parts: Any) -> Any:
        numbers = parts[:count]
        fold, *zone_parts = parts[count:]
        zone = _build_zone(*zone_parts) if zone_parts else None
        return base.__new__(cls, *numbers, zone, fold=fold)

    return build


def _build_with_new(base: Any) -> Callable[..., Any]:
    create: Callable[..., Any] = base.__new__
    return create


def _build_with_init(base: Any) -> Callable[..., Any]:
    def build(cls: Any, *parts: Any) -> Any:
        value = base.__new__(cls)
        base.__init__(value, *parts)
        return value

    return build


def _collection(tag: str, base: Any, builder: Callable[[Any], Callable[..., Any]]) -> Standard:
    """Return the codec of a type whose parts are its items. ``builder`` is `_build_with_new` or `_build_with_init`."""
    return Standard(tag, base, base.__iter__, lambda cls, *items: builder(base)(cls, items))


def _binary(tag: str, base: Any, builder: Callable[[Any], Callable[..., Any]]) -> Standard:
    """Return the codec of a type that is stored in base64. ``builder`` is `_build_with_new` or `_build_with_init`."""
    return Standard(
        tag, base, lambda value: [b64encode(value).decode()], lambda cls, text: builder(base)(cls, b64decode(text))
    )


def _textual(base: Any) -> Standard:
    return Standard(base.__name__, base, lambda value: [str(value)], lambda _, text: base(text))


def _split_dict(value: dict[Any, Any]) -> list[object]:
    return [part for pair in dict.items(value) for part in pair]


def _build_dict(cls: Any, *parts: Any) -> Any:
    return _build_with_init(dict)(cls, zip(parts[::2], parts[1::2], strict=True))


def _exception(base: Any) -> Standard:
    def build(cls: Any, *arguments: Any) -> Any:
        error = base.__new__(cls, *arguments)
        base.__init__(error, *arguments)
        return error

    # The second item of ``__reduce__`` has the arguments for the constructor.
    return Standard(base.__name__, base, split=lambda error: base.__reduce__(error)[1], build=build)


# An instance of a subclass of these types is stored together with its class and its attributes.
_BASES = [
    Standard("object", object, lambda _: [], _build_with_new(object)),
    Standard("str", str, lambda value: [str.__str__(value)], _build_with_new(str)),
    Standard("int", int, lambda value: [hex(value)], lambda cls, text: int.__new__(cls, text, 16)),
    Standard("float", float, lambda value: [float.__repr__(value)], _build_with_new(float)),
    Standard("complex", complex, lambda value: [value.real, value.imag], _build_with_new(complex)),
    Standard("Decimal", Decimal, lambda value: [Decimal.__str__(value)], _build_with_new(Decimal)),
    _binary("bytes", bytes, _build_with_new),
    _binary("bytearray", bytearray, _build_with_init),
    _collection("list", list, _build_with_init),
    _collection("tuple", tuple, _build_with_new),
    _collection("set", set, _build_with_init),
    _collection("frozenset", frozenset, _build_with_new),
    Standard("dict", dict, _split_dict, _build_dict),
    Standard("OrderedDict", OrderedDict, lambda value: [dict(OrderedDict.items(value))], _build_ordered),
    Standard("Counter", Counter, _split_dict, _build_dict),
    Standard("defaultdict", defaultdict, _split_defaultdict, _build_defaultdict),
    Standard("deque", deque, lambda value: [list(deque.__iter__(value)), value.maxlen], _build_with_init(deque)),
    Standard("date", date, lambda value: [value.year, value.month, value.day], _build_with_new(date)),
    Standard("time", time, _split_time, _build_with_zone(time)),
    Standard(
        "datetime", datetime, lambda at: [at.year, at.month, at.day, *_split_time(at)], _build_with_zone(datetime)
    ),
    Standard(
        "timedelta", timedelta, lambda span: [span.days, span.seconds, span.microseconds], _build_with_new(timedelta)
    ),
    *map(_exception, (BaseException, BaseExceptionGroup, OSError, SyntaxError, SystemExit)),
    *map(_exception, (UnicodeDecodeError, UnicodeEncodeError)),
]
_ADDRESSES = (
    *(ipaddress.IPv4Address, ipaddress.IPv4Network, ipaddress.IPv4Interface),
    *(ipaddress.IPv6Address, ipaddress.IPv6Network, ipaddress.IPv6Interface),
)
_EXACT = [
    *map(_textual, (UUID, PosixPath, WindowsPath, PurePosixPath, PureWindowsPath, ZoneInfo, *_ADDRESSES)),
    Standard("Fraction", Fraction, Fraction.as_integer_ratio, _build_with_new(Fraction)),
    Standard("range", range, lambda value: [value.start, value.stop, value.step], _build_with_new(range)),
    Standard("slice", slice, lambda value: [value.start, value.stop, value.step], _build_with_new(slice)),
    Standard("timezone", timezone, lambda zone: zone.__getinitargs__(), _build_with_new(timezone)),
    Standard(
        "struct_time", time_module.struct_time, lambda at: at.__reduce__()[1], _build_with_new(time_module.struct_time)
    ),
    Standard("Pattern", re.Pattern, lambda value: [value.pattern, value.flags], lambda _, *parts: re.compile(*parts)),
    Standard("namespace", SimpleNamespace, lambda value: [vars(value)], lambda cls, fields: cls(**fields)),
    Standard("mappingproxy", MappingProxyType, lambda value: [dict(value)], _build_with_new(MappingProxyType)),
    Standard("keys", type({}.keys()), list, lambda _, *keys: dict.fromkeys(keys).keys()),
    Standard("values", type({}.values()), list, lambda _, *values: dict(enumerate(values)).values()),
    Standard("items", type({}.items()), list, lambda _, *items: dict(items).items()),
    _binary("memoryview", memoryview, _build_with_new),
    # A lock's state is meaningless in another process, so a lock is decoded as a new, unlocked one.
    Standard("Lock", type(threading.Lock()), lambda _: [], lambda _: threading.Lock()),
    Standard("RLock", type(threading.RLock()), lambda _: [], lambda _: threading.RLock()),
    Standard("Logger", logging.Logger, lambda logger: [logger.name], lambda _, name: logging.getLogger(name)),
]
BY_TAG = {each.tag: each for each in (*_BASES, *_EXACT)}
# A bare object() cannot be stored: it is used as a sentinel, and a copy would not equal it.
BY_CLASS = {each.cls: each for each in BY_TAG.values() if each.cls is not object}
_BASE_BY_CLASS = {each.cls: each for each in _BASES}


def base_of(cls: type) -> Standard:
    """Return the nearest standard type that a class derives from."""
    return next(_BASE_BY_CLASS[each] for each in cls.__mro__ if each in _BASE_BY_CLASS)
