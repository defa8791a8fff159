"""Stored step results come back equal and of the same type, and decoding runs no code that the data chooses."""

import dataclasses
import enum
import io
import ipaddress
import json
import random
import re
import socket
import subprocess
import sys
import threading
import time as time_module
from collections import ChainMap, Counter, OrderedDict, UserDict, defaultdict, deque
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from functools import cached_property
from pathlib import Path, PureWindowsPath
from types import MappingProxyType, ModuleType, SimpleNamespace
from typing import Any, Generic, Literal, NamedTuple, TypeVar
from urllib.parse import urlparse
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import v1
from tenure._inspection.codec.codec import PREFIX, decode, encode, is_tagged
from tenure.v1 import lease_pb2

T = TypeVar("T")
BERLIN = ZoneInfo("Europe/Berlin")


class Color(enum.Enum):
    RED = (255, 0, 0)
    UNSET = object()


class Tier(enum.StrEnum):
    GOLD = "gold"


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: Any
    y: Any = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    value: Any


@dataclasses.dataclass
class Invoice(Generic[T]):
    net: T
    gross: Any = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        self.gross = (self.net, "tax")
        self.net = [self.net]  # type: ignore[assignment]


class Candle:
    __slots__ = ("__dict__", "__secret_sauce", "close", "unset")

    def __init__(self, close: Any) -> None:
        self.close = close
        self.__secret_sauce = 1
        self.extra = 2

    def __repr__(self) -> str:
        return f"Candle({self.close!r}, {self.__secret_sauce}, {self.extra}, {hasattr(self, 'unset')})"

    def __eq__(self, other: object) -> bool:
        return repr(self) == repr(other)

    def __hash__(self) -> int:
        return 1


class Bag(dict[str, Any]):
    def __init__(self, **items: Any) -> None:
        super().__init__(items)
        self.__dict__ = self


class Cents(int):
    pass


class Order(pydantic.BaseModel, extra="allow"):
    order_id: int = pydantic.Field(alias="orderId")
    title: str = "untitled"
    anything: Any = pydantic.Field(None, exclude=True)
    _note: Any = pydantic.PrivateAttr("none")

    @pydantic.field_validator("order_id")
    @classmethod
    def shift(cls, value: int) -> int:
        return value + 1


class Page(pydantic.BaseModel, Generic[T]):
    item: T


class Tags(pydantic.RootModel[list[str]]):
    pass


class Link(pydantic.BaseModel):
    url: pydantic.HttpUrl
    at: datetime


class Legacy(v1.BaseModel):
    count: int = v1.Field(alias="Count")
    title: str = "untitled"
    _note: str = v1.PrivateAttr("none")


@pydantic.dataclasses.dataclass
class Checked:
    count: int


SCALARS: list[Any] = [
    *(None, True, 0, -(2**70), 0.1, -0.0, float("inf"), 1 + 2j, "", "é😀", "\ud800", chr(0xD83D) + chr(0xDE00)),
    *(b"\x00\xff", Decimal("1.10"), Fraction(1, 3), UUID(int=7), Path("a/b"), PureWindowsPath("C:/a"), range(1, 9, 2)),
    *(date(2026, 1, 2), time(1, 2, 3, 4, UTC, fold=1), timedelta(-1, 2, 3), datetime(2026, 1, 2), BERLIN, UTC),
    datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
    datetime(2026, 1, 2, tzinfo=timezone(timedelta(hours=-5), "EST")),
    *(Color.RED, Tier.GOLD, Access.READ | Access.WRITE, Access(0), Cents(5), re.compile("a+", re.IGNORECASE)),
    *(ipaddress.ip_network("10.0.0.0/8"), time_module.gmtime(0), urlparse("https://example.com/a?b")),
]
COMPOUNDS: list[Any] = [
    *((), set(), frozenset({1}), bytearray(b"a"), {1: "a", "1": "b", (1, 2): None}, ["tuple", (1,)], Color.UNSET),
    *(deque([1], 3), OrderedDict(b=1, a=2), Counter("aab"), defaultdict(list, a=[1]), ChainMap({"a": 1}, {"b": 2})),
    *(UserDict(a=1), SimpleNamespace(a=(1,)), MappingProxyType({"a": 1}), {"a": 1}.keys(), {"a": 1}.items()),
    *(Point(1), Frozen((1,)), Invoice[int](1), Candle(1.5), Bag(a=1), Checked(1), Legacy(Count=1), Tags(["a"])),
    *(Order(orderId=1, anything={Tier.GOLD}, more=(1,)), Page[Order](item=Order(orderId=1)), Page[Literal[1]](item=1)),
    *(Page[list[int] | None](item=[1]), Page[Page[int]](item=Page[int](item=1)), pydantic.RootModel[int](1)),
    lease_pb2.Lease(name="a", capacity=2),
]


def again(value: Any, hint: Any = Any) -> Any:
    return decode(encode(value), hint)


def run_python(program: str, given: bytes = b"") -> bytes:
    done = subprocess.run([sys.executable, "-c", program], input=given, capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def stored(classes: list[Any], tree: Any) -> bytes:
    return PREFIX + json.dumps([classes, tree]).encode()


def renamed(value: Any, old: str, new: str) -> bytes:
    """Return what a program whose class had another name would have stored."""
    return encode(value).replace(f'"{old}"'.encode(), f'"{new}"'.encode())


@pytest.mark.parametrize("value", SCALARS + COMPOUNDS, ids=lambda value: type(value).__name__)
def test_value_round_trips_with_its_type(value: Any, caplog: pytest.LogCaptureFixture) -> None:
    for hint in (Any, type(value), str):
        back = again(value, hint)
        assert (back, type(back), repr(back)) == (value, type(value), repr(value))
    assert not caplog.records


@pytest.mark.process
def test_values_decode_in_fresh_process_without_imports() -> None:
    program = """
import sys
from tests.client.inspection.codec.test_codec import COMPOUNDS, SCALARS, decode
data, before = sys.stdin.buffer.read(), set(sys.modules)
back = decode(data)
assert set(sys.modules) == before, set(sys.modules) - before
for got, expected in zip(back, SCALARS + COMPOUNDS, strict=True):
    assert got == expected and type(got) is type(expected), ascii((got, expected))
print(len(back))
"""
    assert int(run_python(program, encode(SCALARS + COMPOUNDS))) == len(SCALARS + COMPOUNDS)


def random_value(dice: random.Random, depth: int) -> Any:
    if depth == 0 or dice.random() < 0.2:
        text = "".join(chr(dice.choice([34, 92, 0xD800, 0xDC00, dice.randrange(0x110000)])) for _ in range(3))
        return dice.choice([dice.choice(SCALARS), text, dice.getrandbits(dice.randrange(3000)), dice.random()])
    items = [random_value(dice, depth - 1) for _ in range(dice.randrange(1, 4))]
    keyed = {random_value(dice, 0): each for each in items}
    named = {f"field{at}": each for at, each in enumerate(items)}
    containers = [items, tuple(items), deque(items), keyed, OrderedDict(keyed), defaultdict(set, keyed), named]
    objects = [cls(items[0]) for cls in (Point, Frozen, Invoice, Candle)]
    return dice.choice(
        [*containers, *objects, SimpleNamespace(**named), Order(orderId=1, **named), {next(iter(keyed))}]
    )


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(5))
def test_random_nested_values_round_trip(seed: int) -> None:
    dice = random.Random(seed)
    for _ in range(200):
        value = random_value(dice, 4)
        back = again(value)
        assert (back, repr(back)) == (value, repr(value))


def test_only_json_safe_values_are_stored_as_plain_json() -> None:
    value = {"a": [1, 2.0, None, True, "é"], "list": ["tuple", {}]}
    assert json.loads(encode(value)) == again(value) == value
    assert not is_tagged(encode(value))
    assert decode(b"") is None
    for other in ((1,), {1: 1}, [float("nan")], Tier.GOLD, "\ud800"):
        assert is_tagged(encode(other))
        with pytest.raises(ValueError, match=r"Expecting value"):
            json.loads(encode(other))


def test_values_stored_in_format_1_can_still_be_decoded() -> None:
    data = (
        b'tenure-value:1:[[["tests.client.inspection.codec.test_codec","Frozen"]],["instance",0,"object",["list"],'
        b'{"value":["dict",1,["tuple",["bytes","YQ=="],["date",2026,1,2],["Decimal","1.5"]]]}]]'
    )
    assert decode(data) == Frozen({1: (b"a", date(2026, 1, 2), Decimal("1.5"))})


def test_huge_integers_and_nan_round_trip() -> None:
    assert again(-(10**9000)) == -(10**9000)
    assert repr(again([float("nan"), Decimal("NaN")])) == "[nan, Decimal('NaN')]"


def test_pydantic_model_round_trips_without_revalidation() -> None:
    order = Order(orderId=1, more=2)
    order._note = {"seen"}
    back = again(order)
    assert (back.order_id, back._note, back.model_extra) == (2, {"seen"}, {"more": 2})
    assert back.model_dump(by_alias=True, exclude_unset=True) == {"orderId": 2, "more": 2}
    legacy = again(Legacy(Count=1))
    assert (legacy.__fields_set__, legacy._note) == ({"count"}, "none")
    link = Link.model_validate({"url": "https://example.com/a", "at": "2026-01-02T03:04:05+02:00"})
    assert again(link) == link
    assert again(link).model_dump_json() == link.model_dump_json()


def test_zones_of_other_libraries_become_standard_zones() -> None:
    class Summer(tzinfo):
        zone = ""

        def utcoffset(self, _at: datetime | None) -> timedelta:
            return timedelta(hours=2)

        def dst(self, _at: datetime | None) -> timedelta:
            return timedelta(hours=1)

        def tzname(self, _at: datetime | None) -> str:
            return "CEST"

    Summer.zone = "Europe/Berlin"
    july = datetime(2026, 7, 1, tzinfo=Summer())
    january = datetime(2026, 1, 1, tzinfo=Summer())
    assert again([july, january]) == [july, january]
    assert (again(july).tzinfo, again(january).tzinfo) == (BERLIN, timezone(timedelta(hours=2)))
    without_zone_data = decode(renamed(again(july), "Europe/Berlin", "Europe/Atlantis"))
    assert (without_zone_data, without_zone_data.tzname()) == (july, "CEST")


def test_dict_subclasses_keep_their_behaviour_after_round_trip(caplog: pytest.LogCaptureFixture) -> None:
    nested = again(again(defaultdict(lambda: defaultdict(int))))
    nested["a"]["b"] += 1
    assert (nested["a"], nested["c"]) == ({"b": 1}, {})
    ordered = OrderedDict(a=1, b=2)
    ordered.move_to_end("a")
    assert list(again(ordered)) == ["b", "a"]
    assert again(Bag(a=1)).a == 1
    assert not caplog.records
    numbers = iter(range(5))
    assert again(defaultdict(lambda: next(numbers), a=1)) == {"a": 1}
    assert next(numbers) == 0
    assert "without its factory" in caplog.text


def test_returned_exceptions_keep_their_type_and_message() -> None:
    errors = [
        *(KeyError("a"), FileNotFoundError(2, "missing", "a.txt"), TimeoutError(), json.JSONDecodeError("bad", "x", 0)),
        *(ExceptionGroup("both", [ValueError(1)]), UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid")),
    ]
    assert [(repr(each), str(each)) for each in again(errors)] == [(repr(each), str(each)) for each in errors]


def test_decoding_recreates_locks_and_drops_unstorable_caches() -> None:
    class Report:
        def __init__(self) -> None:
            self._lock = threading.Lock()

        @cached_property
        def rows(self) -> Any:
            return iter([1])

    report = Report()
    with report._lock:
        next(report.rows)
        back = again(report)
    assert not back._lock.locked()
    assert list(back.rows) == [1]


def local_classes() -> tuple[Any, Any]:
    @dataclasses.dataclass(slots=True)
    class Line:
        text: str

    class Draft(pydantic.BaseModel):
        lines: list[Line]

    return Draft, Line


def test_differing_classes_of_one_name_warn_without_a_hint(caplog: pytest.LogCaptureFixture) -> None:
    def make(rate: int) -> Any:
        @dataclasses.dataclass
        class Price:
            def total(self) -> int:
                return rate

        return Price

    classes = [make(1), make(1), *local_classes(), *local_classes()]
    assert again([classes[0](), classes[2](lines=[])])[0].total() == 1
    classes.append(make(2))
    assert again(classes[0](), classes[0]).total() == 1
    assert not caplog.text
    again(classes[0]())
    assert "different classes have the name" in caplog.text


def test_local_class_decodes_to_type_hint_or_latest_definition() -> None:
    draft, line = local_classes()
    latest, latest_line = local_classes()
    value = [draft(lines=[line("a")])]
    assert again(value, list[draft] | None) == value
    assert again(value) == [latest(lines=[latest_line("a")])]


@pytest.mark.process
def test_classes_defined_in_main_round_trip_without_pydantic() -> None:
    script = """
import dataclasses, sys
sys.modules["pydantic"] = None
from tenure._inspection.codec.codec import decode, encode
@dataclasses.dataclass
class Frozen:
    value: tuple
"""
    data = run_python(script + "sys.stdout.buffer.write(encode(Frozen((1,))))")
    assert run_python(script + "print(decode(sys.stdin.buffer.read()) == Frozen((1,)))", data).strip() == b"True"
    assert decode(data, Frozen) == Frozen((1,))


def test_fields_that_a_deployment_added_get_their_defaults() -> None:
    @dataclasses.dataclass(slots=True)
    class Newer:
        value: int
        tags: list[str] = dataclasses.field(default_factory=list)

    class NewerPage(pydantic.BaseModel):
        item: int
        tags: list[str] = ["new"]
        _seen: int = 3

    class NewerPoint(NamedTuple):
        y: int
        x: int
        z: int = 9

    assert decode(renamed(Frozen(1), "Frozen", "Newer"), Newer) == Newer(1)
    assert decode(renamed(Page(item=1), "Page", "NewerPage"), NewerPage) == NewerPage(item=1)
    assert decode(renamed(Point(1, 2), "Point", "NewerPoint"), NewerPoint) == NewerPoint(x=1, y=2)
    assert decode(renamed(Frozen(1), "Frozen", "NewerPage"), NewerPage).model_dump() == {"value": 1}


def test_unloaded_class_decodes_to_placeholder(caplog: pytest.LogCaptureFixture) -> None:
    value = Order(orderId=1, anything=[Frozen(1), Frozen(2)], items=Point(3), tier=Tier.GOLD, tags=Tags(["a"]))
    back = decode(renamed(value, __name__, "absent"))
    assert (back.order_id, back["title"], back.anything[1].value) == (2, "untitled", 2)
    assert (back.items.x, back.items[0], back.tier.name, list(back.tags)) == (3, 3, "GOLD", ["a"])
    assert back.model_dump() == {
        "order_id": 2,
        "title": "untitled",
        "anything": [{"value": 1}, {"value": 2}],
        "items": (3, 0),
        "tier": "gold",
        "tags": ["a"],
    }
    assert caplog.text.count("absent.Frozen of a stored result is not loaded") == 1
    with pytest.raises(AttributeError, match=r"Import or define absent\.Order"):
        back.shift(1)
    assert decode(renamed(back, "absent", __name__)) == value
    assert decode(renamed(Cents(5), __name__, "absent")) == 5


def test_decoding_does_not_trigger_lazy_imports(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []

    class Lazy(ModuleType):
        def __getattribute__(self, name: str) -> Any:
            asked.append(name)
            return super().__getattribute__(name)

    monkeypatch.setitem(sys.modules, "lazy", Lazy("lazy"))
    assert decode(renamed(Frozen(1), __name__, "lazy")).value == 1
    assert decode(renamed(Frozen(1), __name__, "this")).value == 1
    assert not asked
    assert "this" not in sys.modules


def test_decoding_calls_no_function_constructor_or_finalizer(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []

    class Constructed:
        def __new__(cls, *arguments: object) -> Any:
            calls.append(arguments)

        def __setattr__(self, name: str, value: object) -> None:
            calls.append(name)

    class Finalized:
        def __del__(self) -> None:
            calls.append("finalized")

    module = ModuleType("watched")
    vars(module).update(function=lambda *given: calls.append(given), Constructed=Constructed, Finalized=Finalized)
    monkeypatch.setitem(sys.modules, "watched", module)
    for name in ("function", "Constructed", "Finalized"):
        assert decode(stored([["watched", name]], ["instance", 0, "object", ["list"], {"a": 1}])).a == 1
        assert decode(stored([["watched", name]], ["enum", 0, "A", 1])).value == 1
    with pytest.raises(ValueError, match="cannot be read"):
        decode(stored([], ["defaultdict", "print", {}]))
    assert not calls


@pytest.mark.parametrize("data", [b"{", PREFIX, stored([], ["unknown", 0]), stored([], ["date", 0]), stored([], [])])
def test_damaged_data_raises_value_error(data: bytes) -> None:
    with pytest.raises(ValueError, match="cannot be read"):
        decode(data)


def test_newer_format_error_advises_upgrade() -> None:
    with pytest.raises(ValueError, match="Upgrade this client"):
        decode(b"tenure-value:2:[]")


class Connection:
    def __init__(self) -> None:
        self.api_key = "sk-hidden"


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: (each for each in [1]), "generator object produces its values later"),
        (io.BytesIO, "BytesIO object is a client or an open resource"),
        (lambda: print, "is code"),
        (lambda: Frozen, "is code"),
        (object, "outside of Python attributes"),
        (random.Random, "outside of Python attributes"),
        (Connection, "can hold credentials"),
        (lambda: pydantic.SecretStr("sk-hidden"), "is a secret"),
    ],
)
def test_an_error_names_the_field_and_the_reason(make: Callable[[], Any], reason: str) -> None:
    with pytest.raises(TypeError, match=re.escape("result['a'][1][7].value cannot be stored: ") + ".*" + reason):
        encode({"a": [0, {7: Frozen(make())}]})


def test_a_socket_is_rejected() -> None:
    with socket.socket() as opened, pytest.raises(TypeError, match="open resource"):
        encode(opened)


def test_private_connections_and_api_keys_are_dropped_with_warning(caplog: pytest.LogCaptureFixture) -> None:
    order = Order(orderId=1)
    candle = Candle(1)
    order._note = Connection()
    vars(candle)["_api_key"] = "sk-hidden"
    data = encode([order, candle])
    assert b"sk-hidden" not in data
    assert (decode(data)[0].order_id, decode(data)[0]._note, decode(data)[1]) == (2, None, candle)
    assert "_note of a result is stored as None" in caplog.text
    assert "_api_key of a result is stored as None" in caplog.text


@pytest.mark.gate
def test_cyclic_or_huge_values_are_rejected_but_shared_references_work() -> None:
    cycle: list[Any] = []
    cycle.append(Frozen(cycle))
    with pytest.raises(ValueError, match=r"result\[0\]\.value cannot be stored: it refers back"):
        encode(cycle)
    deep: Any = 0
    for _ in range(100):
        deep = Frozen(deep)
    assert again([deep, deep]) == [deep, deep]
    for _ in range(5000):
        deep = [deep]
    with pytest.raises(ValueError, match="nested more than"):
        encode(deep)
    wide: Any = [0] * 1000
    for _ in range(60):
        wide = [wide, wide]
    with pytest.raises(ValueError, match="more than 1,000,000 values"):
        encode(wide)


class CallableText(str):
    def __call__(self) -> str:
        return str(self)


def test_callable_text_keeps_its_type() -> None:
    assert again(CallableText("Hello"))() == "Hello"


@pytest.mark.parametrize("plain", ["Hello", 7, 1.5, b"a", [1], {"a": 1}])
def test_subclass_with_unstorable_attribute_becomes_its_plain_value(plain: Any) -> None:
    value = type("Found", (type(plain),), {})(plain)
    value.parent = iter([])
    assert again([value]) == [plain]


def test_secret_text_does_not_become_a_plain_value() -> None:
    with pytest.raises(TypeError, match="is a secret"):
        encode(type("Secret", (str,), {"get_secret_value": str})("a"))
