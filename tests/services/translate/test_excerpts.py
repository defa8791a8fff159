"""An excerpt names the work, is short and printable, and has no credential."""

import json

import pytest

from sidecar.services.translate import excerpts
from sidecar.services.translate.excerpts import EXCERPT_CHARS_MAX, TEXT_CHARS_MAX, excerpt_of

BODY = "Dear team, my parcel is late. " * 1_000


def excerpt(value):
    return excerpt_of(value if isinstance(value, bytes) else json.dumps(value).encode())


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (b"", ""),
        ({}, ""),
        (4821, "4821"),
        ({"body": BODY, "from": "ann@example.org", "order": 4821}, "from=ann@example.org, order=4821"),
        ({"v": 1, "a": 2, "b": 3, "data": {"customer": {"id": "c7"}}}, "customer.id=c7, v=1, a=2"),
        ({"items": list(range(5_000)), "orderId": 7}, "orderId=7, items=0, items=1"),
        ({"order": {"$bigint": "7"}, "user": {"S": "ann"}, "db": {"$secret": "x"}}, "order=7, user=ann, db=***"),
        ({"api_key": "x", "urgent": True, "customer": "Zoë"}, "customer=Zoë, api_key=***, urgent=true"),
        (b"refund\n  order 7", "refund order 7"),
        (BODY[:300].encode() + b"It is order #4821.", "…order #4821."),
        (b"\xff\xd8\xff", "3 bytes of binary data"),
        (b"p" * 2_000, "2,000 bytes of text"),
        (["p" * 1_000] * 2, "2,008 bytes of text"),
        ("pwd=x".encode("utf-16-le"), "10 bytes of binary data"),
        ({"to\x1b": "a\u202eb\ud800"}, r"to\x1b=a\u202eb\ud800"),
    ],
    ids=lambda value: ascii(value)[:30],
)
def test_excerpt_names_the_work(payload, expected):
    assert excerpt(payload) == expected


@pytest.mark.parametrize(
    "payload",
    [
        {"auth": {"user": "ZZZ"}},
        {"headers": [["Authorization", "ZZZ"]]},
        {"env": [{"name": "API_KEY", "value": "ZZZ"}]},
        ["run", "--token", "ZZZ"],
        {"body": json.dumps({"password": "ZZZ"})},
        {"sk-" + "Z" * 30: 1},
        {"x" * 100 + "_password": "ZZZ"},
        {"url": f"postgres://ann:{'Z' * 100}@db"},
        {"url": f"postgres://ann:{'Z!' * TEXT_CHARS_MAX}@db"},
        b'{"password": "a ZZZ", broken',
        b"api_key=ZZZ&order=7",
        b"API key: ZZZ",
        b"<token>ZZZ</token>",
        b"run --password ZZZ",
        b"Bearer\nZZZ123456",
    ],
    ids=lambda value: ascii(value)[:30],
)
def test_credentials_are_masked(payload):
    assert excerpt(payload) and "Z" not in excerpt(payload)


@pytest.mark.parametrize("secret", ["sk-" + "Z" * 24, "https://ann:ZZ!ZZ@host", "Bearer Z.Z.Z123", "bearer hvs.ZZZZ"])
def test_no_cut_uncovers_a_credential(secret):
    for length in (*range(EXCERPT_CHARS_MAX), *range(TEXT_CHARS_MAX - 30, TEXT_CHARS_MAX)):
        for filler in " .":
            assert "Z" not in excerpt(filler * length + secret) + excerpt({"a": filler * length + secret})


@pytest.mark.parametrize(
    "payload",
    [b"[" * 60_000, b"9" * 60_000, "\x07" * 9_000, "語" * 9_000, {f"k{n}": BODY[:900] for n in range(500)}],
    ids=["deep", "number", "control", "no spaces", "wide"],
)
def test_large_payloads_need_little_masking(payload, monkeypatch):
    masked = []
    monkeypatch.setattr(excerpts, "mask_text", lambda text: masked.append(text) or text)
    text = excerpt(payload)
    assert 0 < len(text) <= EXCERPT_CHARS_MAX and text.isprintable()
    assert sum(map(len, masked)) <= 4 * TEXT_CHARS_MAX


@pytest.mark.parametrize("name", ["card", "cardNumber", "card_cvc", "CVV", "iban", "user_ssn", "pin", "tax_id"])
def test_personal_number_is_masked_by_name(name):
    for payload in (json.dumps({name: 123}), f"{name}=123"):
        assert excerpt_of(payload.encode()) == f"{name}=***"


@pytest.mark.parametrize(
    "number",
    ["4242424242424242", "4242 4242 4242 4242", "3782-822463-10005", "DE89370400440532013000",
     "DE89 3704 0044 0532 0130 00", "078-05-1120"],
)  # fmt: skip
def test_personal_number_is_masked_by_form(number):
    assert excerpt_of(json.dumps({"note": f"use {number} now"}).encode()) == "note=use *** now"


@pytest.mark.parametrize(
    "field",
    ["order=4242424242424242", "orderId=4242424242424242", "x=4242424242424241", "x=403-1234567-1234567",
     "x=PO20260000012345", "card_id=17", "shipping=2", "at=1798734351000"],
)  # fmt: skip
def test_ordinary_id_is_shown(field):
    for payload in (field, json.dumps(dict([field.split("=")]))):
        assert excerpt_of(payload.encode()) == field
