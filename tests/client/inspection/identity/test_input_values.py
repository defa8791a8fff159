"""Two inputs have the same digests exactly if they mean the same."""

import collections
import copy
import dataclasses
import datetime
import decimal
import enum
import functools
import io
import itertools
import pathlib
import re
import threading
import types
import uuid

import pydantic
import pytest
import requests
import tenure
from hypothesis import given, settings
from hypothesis import strategies as st
from tenure._durable.inputs import Inputs, Sources
from tenure._inspection.class_marks import RESOURCES
from tenure._inspection.codec import codec
from tenure._inspection.identity import input_values

Kind = enum.IntEnum("Kind", "EMAIL SMS")
Other = enum.IntEnum("Other", "EMAIL SMS")
Point = collections.namedtuple("Point", "x y")


@tenure.data
class Box:
    def __init__(self, content):
        self._content = content


@dataclasses.dataclass
class Line:
    amount: object
    note: str = dataclasses.field(default="", compare=False)


class Event(pydantic.BaseModel, extra="allow"):
    link: pydantic.HttpUrl | None = None
    key: pydantic.SecretStr | None = None
    _amount: int = 0


class Tagged(dict):
    def __init__(self, customer):
        self.customer = customer


def with_amount(amount):
    event = Event()
    event._amount = amount
    return event


def read(value, varies=()):
    inputs = Inputs(Sources({"value": value}, varies=varies))
    inputs.check_declared("pay")
    return inputs


def list_other(before, now, varies=()):
    return read(now, varies).list_other(read(before).digests)


DIFFERENT = [
    *(None, False, True, 0, 1, 20, 20.5, "", "1", "20", b"20", float("inf"), float("nan"), 2**53, 2**53 + 1),
    *([], {}, set(), [1, 2], [2, 1], {1, 2}, {1: 2}, {"1": 2}, {"a": None}, {"$set": [1, 2]}, [[1, 2]], [None]),
    *([0] * 301, [0] * 300 + [1], [True] * 20, [1] * 20, {"password": "a"}, {"password": "b"}),
    *(Kind.EMAIL, Kind.SMS, Other.EMAIL, Point(1, 2), Point(2, 1), Line(20), Line(50), {"amount": 20}),
    *(decimal.Decimal(20), decimal.Decimal("1." + "0" * 40 + "1"), decimal.Decimal(1), uuid.UUID(int=1)),
    *(datetime.date(2027, 1, 1), "2027-01-01", datetime.datetime(2027, 1, 1), datetime.timedelta(1)),
    *(datetime.datetime(2027, 1, 1, tzinfo=datetime.UTC), pathlib.Path("a"), "a", io.StringIO("a"), io.BytesIO(b"a")),
    *(Box(20), Box(50), Box(Box(Box(Box(Box(Box(Box(Box(1)))))))), Box(Box(Box(Box(Box(Box(Box(Box(2))))))))),
    *(Event(kind="paid"), Event(kind="shipped"), with_amount(20), with_amount(50), Tagged("ann"), Tagged("bob")),
    *(Event(link="https://a.example"), Event(link="https://b.example"), Event(key="a"), Event(key="b")),
    *(int, str, read, list_other, functools.partial(print, 1), functools.partial(print, 2), [].append, [].pop),
    *(types.SimpleNamespace(_a=1), types.SimpleNamespace(_a=2), ValueError("a"), KeyError("a"), list[int], range(2)),
]


def test_values_that_mean_something_else_differ():
    inputs = list(map(read, DIFFERENT))
    for one in inputs:
        assert [each for each in inputs if not each.list_other(one.digests)] == [one], one.values


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (1, 1.0),
        ([{"a": 1.0}] * 20, [{"a": 1}] * 20),
        (10**20, 1e20),
        ({"a": 1, "b": 2}, collections.OrderedDict(b=2, a=1)),
        ({1: "a", 9: "b"}, {9.0: "b", 1: "a"}),
        ({1, 9}, frozenset([9, 1.0])),
        ((1, 2), [1, 2]),
        (decimal.Decimal("20.0"), decimal.Decimal("2E+1")),
        (Line(20, "first"), Line(20, "second")),
        (Box(None), Box(requests.Session())),
        (Box(threading.Lock()), Box(None)),
    ],
)
def test_values_that_mean_the_same_are_equal(one, other):
    assert read(one).digests == read(other).digests


VALUES = st.recursive(
    st.none() | st.integers(2, 4) | st.sampled_from([2.0, 2.5]) | st.text("ab", max_size=1),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["a", "b", "_c", "api_key", "x-y", 2]), inner, max_size=2)
        | st.builds(Line, inner)
    ),
    max_leaves=4,
)


@settings(max_examples=300, deadline=None, derandomize=True)
@given(before=VALUES, now=VALUES)
def test_inputs_differ_exactly_if_they_are_unequal(before, now):
    other = list_other(Line(before), Line(now))
    assert bool(other) == (before != now)
    assert list_other(Line(before), Line(now), varies=other) == []  # The advice works for the stored outcome.
    assert list_other(before, codec.decode(codec.encode(before))) == []


@settings(max_examples=300, deadline=None, derandomize=True)
@given(before=VALUES, after=VALUES)
def test_replay_lacks_a_change_until_it_has_the_new_value(before, after):
    line = Line(copy.deepcopy(before))
    inputs = read(line)
    line.amount = after
    changes = inputs.list_changes()
    assert bool(changes) == (before != after)
    for value, lacks in ((before, True), (after, False)):
        replay = read(Line(value))
        assert replay.list_other(inputs.digests, [each.name for each in changes]) == []
        assert all(replay.lacks(each, may_be_later=False) == lacks for each in changes)


def test_difference_is_named_as_deep_as_it_is_stored():
    assert list_other(Box({"id": 1, "at": 2}), Box({"id": 1, "at": 3})) == ["value._content.at"]
    assert list_other(Box({"ann": 1}), Box({"bob": 1})) == ["value._content"]
    assert list_other(Box(None), Box(1)) == list_other(Box(1), Box(None)) == ["value._content"]
    wide = {f"field_{at}": at for at in range(500)}
    assert list_other(wide, wide | {"field_499": 0}) == ["value"]


def test_varies_applies_inside_a_list():
    one, other = (read([Line(at), Line(at)], ["value.amount"]) for at in (1, 2))
    assert one.digests == other.digests


@pytest.mark.parametrize("size", [30, 60])
def test_dense_graph_is_not_unfolded_along_every_path(size, monkeypatch):
    def build(last):
        nodes = [Box(at) for at in (*range(size), last)]
        for each in nodes:
            each.neighbours = list(nodes)
        return nodes[0]

    visits = itertools.count()
    split = input_values.split
    monkeypatch.setattr(input_values, "split", lambda value: split(value) if next(visits) < 100 * size else None)
    digests = read(build("ann")).digests
    assert next(visits) < 100 * size
    monkeypatch.undo()
    assert read(build("ann")).digests == digests != read(build("bob")).digests


def test_endless_nesting_is_rejected():
    value = functools.reduce(lambda inner, _: [inner], range(100_000), [])
    with pytest.raises(
        tenure.UnsupportedType, match=r'value \(list, whose reading has raised RecursionError\).*"value"'
    ):
        read(value)


def test_rejection_offers_only_marks_that_work():
    class Mailer:
        password = "hunter2"

    with pytest.raises(tenure.UnsupportedType) as raised:
        read(Line([Mailer()]))
    assert raised.value.message == (
        "pay was not called, because nothing says whether to compare value.amount (Mailer). If a replay must have the "
        "same values there, add tenure.data(Mailer). If they never say which work a call is, add "
        'tenure.resource(Mailer), or pass varies="value.amount" to its decorator'
    )
    for value in (iter([1]), threading.local()):
        with pytest.raises(tenure.UnsupportedType, match="pass plain data") as raised:
            read(value)
        assert "tenure.data" not in raised.value.message
        assert ("tenure.resource" in raised.value.message) == isinstance(value, threading.local)


def test_nearest_mark_wins():
    @tenure.data
    class Named(requests.Session):
        def __init__(self, customer):
            self.customer = customer

    @tenure.resource
    class Cache(Box):
        pass

    assert list_other(Named("ann"), Named("bob")) == ["value.customer"]
    assert list_other(Box(1), Cache(2)) == []


@pytest.mark.parametrize(("mark", "given"), [(tenure.data, threading.local), (tenure.resource, dict), (tenure.data, 7)])
def test_impossible_mark_is_rejected(mark, given):
    with pytest.raises(tenure.InvalidArgument, match="varies="):
        mark(given)


def test_reference_lists_every_known_resource():
    page = (pathlib.Path(__file__).parents[4] / "docs/reference/inputs.md").read_text()
    rows = re.findall(r"^\| `(\w+)` \| (`.*`) \|$", page.partition("## Known resources")[2].partition("\n## ")[0], re.M)
    assert {package: " ".join(re.findall(r"`(\w+)`", names)) for package, names in rows} == RESOURCES
