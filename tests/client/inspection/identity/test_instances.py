"""Which data of ``self`` belongs to a call."""

import dataclasses
import threading
from typing import NamedTuple

import pydantic
import pytest
from tenure._inspection.identity.instances import plain_data, public_attributes


class Plain:
    def __init__(self, **attributes):
        for name, value in attributes.items():
            setattr(self, name, value)


class Slots:
    __slots__ = ("unset", "usd")

    def __init__(self, usd):
        self.usd = usd


@dataclasses.dataclass
class Fields:
    usd: int
    started: float = dataclasses.field(default=0.0, compare=False)


class Row(NamedTuple):
    usd: int


class Model(pydantic.BaseModel):
    usd: int


@pytest.mark.parametrize("cls", [Plain, Slots, Fields, Row, Model])
def test_every_kind_of_object_has_its_data(cls):
    assert plain_data(public_attributes(cls(usd=10))) == {"usd": 10}


def test_credentials_and_clients_are_left_out():
    options = {"usd": 10, "lock": threading.Lock(), "headers": [("Cookie", "a")], "db": "postgres://ann:a@db"}
    options["cycle"] = options
    shop = Plain(options=options, api_key="a", card_token="visa", client=Plain(), _cache=1)
    assert plain_data(public_attributes(shop)) == {
        "options": {"usd": 10, "headers": [["Cookie", "***"]], "db": "postgres://ann:***@db"},
        "api_key": "***",
        "card_token": "visa",
    }
