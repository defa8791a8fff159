"""The payloads and results of jobs: what converts, what is rejected, and what keeps its bytes."""

import dataclasses
import enum
import itertools
import json
import subprocess
import sys
import threading
import traceback
from collections import OrderedDict, deque, namedtuple
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest
import tenure
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field, PlainSerializer, RootModel, SecretStr, computed_field, model_serializer, v1
from pydantic.alias_generators import to_camel
from tenure import testing
from tenure._base.job_values.encoding import encode_job_value
from tenure._base.serialization import encode_value

CLEAR = "hunter2"
SECRET = SecretStr(CLEAR)
DAY = date(2027, 1, 2)
LETTERS = list("abcdefghijkl")
Kind = enum.Enum("Kind", {"DAY": DAY, "ONE": 1})
Pair = namedtuple("Pair", "left right")


@dataclasses.dataclass(frozen=True, slots=True)
class Box:
    the_item: Any


@pydantic.dataclasses.dataclass
class Checked:
    item: Any = Field(serialization_alias="Item")


class User(BaseModel, frozen=True):
    name: str = "ann"


class Login(User):
    password: SecretStr = SECRET


class Healthy(BaseModel, alias_generator=to_camel, extra="allow"):
    token_count: int = 1
    hidden: SecretStr = Field(SECRET, exclude=True)
    optional: SecretStr | None = None
    _private: SecretStr = SECRET


class Computed(BaseModel, alias_generator=to_camel):
    source: Any = Field(exclude=True)

    @computed_field
    def the_value(self) -> Any:
        return self.source() if callable(self.source) else self.source


class Renaming(BaseModel):
    item: Any = None
    hidden: Any = Field(None, exclude=True)

    @model_serializer
    def write(self) -> Any:
        return {"other": self.item or self.hidden}


class Old(v1.BaseModel):
    item: Any = v1.Field(alias="Item")
    hidden: v1.SecretStr = v1.Field(v1.SecretStr(CLEAR), exclude=True)


class Camel(BaseModel, alias_generator=to_camel):
    box: Box


def model(hint: Any, value: object) -> BaseModel:
    return pydantic.create_model("Model", item=(hint, ...)).model_construct(item=value)


def convert(value: object) -> Any:
    return json.loads(encode_job_value(value, "result"))


def cycle(wrap: Callable[[Any], object]) -> object:
    items: list[object] = []
    items.append(wrap(items))
    return items[0]


WRAPPERS: list[Callable[[Any], object]] = [
    Box,
    Checked,
    RootModel[Any],
    lambda value: Box([{DAY: (value,)}]),
    lambda value: Healthy(more=value),
    lambda value: Computed(source=value),
    lambda value: Renaming(item=value),
    lambda value: Camel(box=Box(value)),
]


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (datetime(2027, 1, 2, tzinfo=UTC), "2027-01-02T00:00:00+00:00"),
        ([time(3), timedelta(1, 7200), timedelta(0)], ["03:00:00", "P1DT2H", "PT0S"]),
        (Decimal("1.10"), "1.10"),
        (UUID(int=0), "00000000-0000-0000-0000-000000000000"),
        ({Kind.DAY: Kind.ONE, Kind.ONE: None, None: DAY}, {"2027-01-02": 1, "1": None, "null": "2027-01-02"}),
        (Box(deque([{10, 9}, User()])), {"the_item": [[9, 10], {"name": "ann"}]}),
        (Healthy(more="*" * 10), {"tokenCount": 1, "optional": None, "more": "*" * 10}),
        (Computed(source=1), {"theValue": 1}),
        (Checked(b"text"), {"Item": "text"}),
        (model(pydantic.AnyUrl, pydantic.AnyUrl("https://a.test")), {"item": "https://a.test/"}),
        (RootModel[list[int]]([2, 1]), [2, 1]),
        (Old(Item=[Decimal("1.10"), set(LETTERS)]), {"Item": ["1.10", LETTERS]}),
        (model(list[User], [Login()]), {"item": [{"name": "ann"}]}),
        (model(list[SecretStr], []), {"item": []}),
        (model(str | SecretStr, "open"), {"item": "open"}),
        (model(set[User], {User(name=each) for each in LETTERS}), {"item": [{"name": each} for each in LETTERS]}),
        (cycle(lambda items: model(Annotated[Any, PlainSerializer(lambda each: 1)], items)), {"item": 1}),
    ],
)
def test_only_job_values_convert(value: object, plain: object) -> None:
    assert convert(value) == plain
    assert convert({"a": [value]}) == {"a": [plain]}
    with pytest.raises(TypeError):
        encode_value(value, "state")


@given(st.timedeltas(timedelta(-100_000), timedelta(100_000)))
def test_pydantic_reads_durations_back(duration: timedelta) -> None:
    assert RootModel[timedelta](convert(duration)).root == duration


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"users": [Login()]}, "result.users[0].password is a secret"),
        (Box(pydantic.SecretBytes(CLEAR.encode())), "result.the_item is a secret"),
        (model(pydantic.Secret[str], pydantic.Secret[str](CLEAR)), "result.item is a secret"),
        (model(SecretStr | None, CLEAR), "result.item is a secret"),
        (model(dict[str, SecretStr] | None, {"a": CLEAR}), "result.item is a secret"),
        (model(Annotated[Any, PlainSerializer(lambda each: CLEAR)], Login()), "result.item.password is a secret"),
        (model(Any, {SECRET: 1}), "result.item[<SecretStr>] is a secret"),
        (Renaming(hidden=SECRET), "result.other is a secret"),
        (Old(Item=v1.SecretStr(CLEAR)), "result.item is a secret"),
        (dataclasses.make_dataclass("Client", ["_api_key"])(CLEAR), "result._api_key is a secret"),
        ({"x" * 999: Login()}, "xx.password is a secret"),
        (Computed(source=lambda: int(CLEAR)), "result.the_value cannot be written"),
        (model(bytes, b"\xff"), "result.item cannot be written"),
        (model(float, float("nan")), "result.item is NaN"),
        (model(Iterable[int], itertools.count()), "result.item is an iterator"),
        (cycle(Box), "result.the_item[0] refers back"),
        (cycle(Checked), "result.item cannot be written"),
        ({DAY: 1, str(DAY): 2}, "two keys"),
        ({(1, 2): 3}, "is a key"),
        ({1}, "not JSON-serializable (set)"),
        (Box(Box), "result.the_item is not JSON-serializable (type)"),
    ],
)
def test_rejection_names_field_and_quotes_nothing(value: object, message: str) -> None:
    with pytest.raises(tenure.InvalidArgument) as raised:
        convert(value)
    assert message in str(raised.value)[:256]
    assert CLEAR not in "".join(traceback.format_exception(raised.value))


@pytest.mark.gate
def test_secrets_and_sets_are_found_in_any_nesting() -> None:
    for outer, middle, inner in itertools.product(WRAPPERS, repeat=3):
        with pytest.raises(TypeError, match="is a secret"):
            convert(outer(middle(inner(SECRET))))
        healthy = json.dumps(convert(outer(middle(inner([Healthy(), set(LETTERS), LETTERS[::-1]])))))
        assert f"{json.dumps(LETTERS)}, {json.dumps(LETTERS[::-1])}" in healthy


@pytest.mark.parametrize("wrap", [Box, Checked])
def test_deep_and_multiplying_values_are_rejected(wrap: Callable[[Any], object]) -> None:
    deep = shared = None
    for _ in range(2000):
        deep = wrap(deep)
    for _ in range(60):
        shared = wrap([shared, shared])
    for value, message in ((deep, "too deeply"), (shared, "too large"), (wrap(["x" * 10**6] * 10**5), "too large")):
        with pytest.raises(tenure.InvalidArgument, match=message):
            convert(value)


@dataclasses.dataclass
class Row(dict):
    unwritten: int = 1


SUBCLASSED = [enum.StrEnum("Text", "A").A, enum.IntFlag("Bits", "A").A, type("Name", (str,), {})("é\ud800")]
KEYS = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(-1e30, 1e30), st.text("a1é\n"), st.sampled_from(SUBCLASSED)
)
RELEASED = st.recursive(
    KEYS | st.just(Row()),
    lambda inner: st.lists(inner) | st.builds(Pair, inner, inner) | st.dictionaries(KEYS, inner).map(OrderedDict),
    max_leaves=8,
)


@pytest.mark.gate
@given(RELEASED | st.binary())
def test_released_values_keep_their_bytes(value: object) -> None:
    # These are the rules of release 0.6.0.
    if value is None or isinstance(value, bytes):
        released = value or b""
    elif isinstance(value, str):
        released = value.encode("utf-8", "replace")
    else:
        released = json.dumps(value, separators=(",", ":")).encode()
    assert encode_job_value(value, "payload") == released


def test_serializers_run_in_the_users_thread() -> None:
    thread = Computed(source=lambda: threading.current_thread().name)
    assert testing.run(lambda run: thread).json()["theValue"].startswith("tenure-run-")
    with testing.cluster(), tenure.connect_sync() as client:
        client.apply_job("job", owner="a", runbook_url="https://wiki.test")
        client.trigger_job("job", key="a", payload=thread)
        assert client.trigger_job("job", key="a", payload=convert(thread)).repeated


@pytest.mark.gate
async def test_handler_returns_what_its_step_returned() -> None:
    sent: list[str] = []

    @tenure.effect(one_write=True)
    async def mail(name: str) -> None:
        sent.append(name)

    @tenure.step
    async def ask(name: str) -> User:
        return User(name=name)

    async def handler(run: tenure.Run) -> User:
        await mail(run.json()["name"])
        return await ask(run.json()["name"])

    ended = await testing.run(handler, payload=User(name="bob"), crash_after=1, attempts=2)
    assert (ended.json(), ended.attempts, ended.not_kept) == ({"name": "bob"}, 2, "")
    sent.clear()
    assert not testing.explore(handler, payload=User(name="bob"), effects={"mail": sent}).problems


def test_double_reports_secret_result(caplog: pytest.LogCaptureFixture) -> None:
    ended = testing.run(lambda run: Login())
    assert (ended.state, ended.result) == ("succeeded", b"")
    assert ended.not_kept.startswith("result.password is a secret")
    assert ended.not_kept in caplog.text and CLEAR not in caplog.text


@pytest.mark.process
def test_conversion_does_not_import_pydantic() -> None:
    program = """
import dataclasses, sys, tenure.testing
assert tenure.testing.run(lambda run: dataclasses.make_dataclass("Box", "a")(1)).json() == {"a": 1}
assert "pydantic" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
