"""A caught error is rebuilt with its type, its message, its data and its verdicts, and without credentials."""

import dataclasses
import gc
import json
import smtplib
import sqlite3
import ssl
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import grpc
import pydantic
import pytest
import requests
import tenure
import urllib3
from tenure._base import errors
from tenure._base.stored_response import error_for
from tenure._inspection.codec.exceptions import STORED_BYTES_MAX, decode_error, encode_error
from tenure._inspection.library_errors.error_outcomes import outcome_of
from tenure._jobs.library_errors.provider_errors import classify
from tenure.v1 import error_pb2

from tests.client.failing_servers import PATIENCE, Http, Smtp, error_of, refusing, serving
from tests.client.inspection.codec.round_trips import replayed
from tests.client.inspection.library_errors.real_errors import call_grpc, linked

SECRET = "hunter2-0123"


def response_with(body, status=429):
    response = requests.Response()
    response.status_code = status
    response.headers.update({"Retry-After": "7", "Set-Cookie": "session=chocolate"})
    response._content = body
    return response


class Declined(Exception):
    def __init__(self, card, *, usd=0, **more):
        super().__init__(f"{card} was declined")
        self.usd = usd
        vars(self).update(more)


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    code: int


@dataclasses.dataclass(slots=True)
class Slotted(ValueError):
    code: int | None


class Mixed(KeyError, TimeoutError):
    pass


class Order(pydantic.BaseModel):
    usd: int = pydantic.Field(gt=0)
    items: list[str] = []
    note: str = ""

    @pydantic.field_validator("note")
    @classmethod
    def reject(cls, _):
        raise ValueError("no notes")


@pytest.mark.parametrize(
    "error",
    [
        Declined("visa", usd=Decimal("1.50"), author="ann", next_token="page 2", body={"password": "too short"}),
        Frozen(7),
        Slotted(code=None),
        Mixed("a"),
        KeyError(("a", 1)),
        ValueError("\ud800", b"\xff"),
        FileNotFoundError(2, "missing", "a.txt"),
        ImportError("missing", name="shop"),
        StopIteration(3),
        ssl.SSLError(1, "broken"),
        subprocess.CalledProcessError(3, ["ls"], b"out"),
        smtplib.SMTPRecipientsRefused({"ann": (550, b"unknown")}),
        error_of(b"\xff".decode),
        error_of(lambda: json.loads("{")),
        error_of(lambda: sys.missing),
        error_of(lambda: Decimal("x")),
        error_of(lambda: compile("(", "a.py", "exec")),
        sqlite3.IntegrityError("duplicate"),
        tenure.NotNow("busy", after=3),
        tenure.NotNow("busy", after=response_with(b"{}"), limit=None),
        tenure.NotDone("declined"),
        tenure.OverBudget("spent", reason="OVER_BUDGET", facts={"budget": "daily"}, retry_delay=2.0),
        tenure.LeaseLost("lock", 3, "expired"),
        tenure.OperationTimeout("late"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_error_keeps_its_data(error):
    rebuilt = replayed(error)
    assert vars(rebuilt) == vars(error)
    for name in ("args", "code", "errno", "filename", "name", "value", "lineno"):
        assert getattr(rebuilt, name, "unset") == getattr(error, name, "unset")


@pytest.mark.parametrize("text", ['{"usd": 0, "note": "a"}', '{"items": 1}', "{"])
def test_validation_error_keeps_its_lines(text):
    for error in (error_of(lambda: Order.model_validate_json(text)), error_of(lambda: Order(items=text))):
        assert replayed(error).json() == error.json()


def test_group_keeps_members_and_circular_causes():
    member = Declined("visa", usd=3)
    member.add_note("twice")
    group = ExceptionGroup("batch", [ExceptionGroup("inner", [member])])
    linked(member, cause=linked(TimeoutError("late"), context=member))
    (rebuilt,) = errors.flatten_group(replayed(group))
    assert vars(rebuilt) == vars(member)
    assert rebuilt.__cause__.__context__ is rebuilt


def test_local_class_is_that_of_the_replaying_run():
    def handler(stored=None):
        class Local(Exception):
            pass

        if stored is None:
            return Local()
        of_later_run = handler()
        assert type(decode_error(stored)) is Local
        with ThreadPoolExecutor(1) as pool:
            assert isinstance(pool.submit(decode_error, stored).result(), Local)
        return of_later_run

    stored = encode_error(handler())
    handler(stored)
    gc.collect()
    assert decode_error(stored) is None


def test_class_named_like_its_base_keeps_all_bases():
    stored = encode_error(type("Declined", (Declined, TimeoutError), {"__module__": __name__})("visa"))
    assert type(decode_error(stored)).__bases__ == (Declined, TimeoutError)
    gc.collect()
    assert type(decode_error(stored)).__bases__ == (Declined, TimeoutError)


def test_claimed_effect_is_proof_that_nothing_happened():
    detail = error_pb2.ErrorDetail(reason="EFFECT_CLAIMED", outcome=error_pb2.OUTCOME_DEFINITE)
    error = replayed(errors.from_detail(grpc.StatusCode.FAILED_PRECONDITION.value[0], "claimed", detail))
    assert type(error) is tenure.RecordInProgress
    assert outcome_of(error) == "not_done"


def test_response_is_kept_without_credentials():
    response = response_with(json.dumps({"code": "slow", "key": SECRET}).encode())
    response.url = "https://ann:in-url@shop.example/pay?order=7&api_key=in-query"
    response.request = requests.Request("POST", response.url, {"X-Api-Key": SECRET, "X-Own": "in-header"}).prepare()
    stored = encode_error(error_for(response))
    assert not [each for each in (SECRET, "in-url", "in-query", "in-header", "chocolate") if each in stored]
    rebuilt = decode_error(stored)
    assert rebuilt.response.json() == {"code": "slow", "key": "***"}
    assert str(rebuilt).endswith("https://ann:***@shop.example/pay?order=7&api_key=***")
    assert classify(rebuilt).after == 7


def test_own_error_loses_clients_and_credentials():
    with requests.Session() as session:
        session.headers["X-Own"] = "in-client"
        error = Declined(SECRET, usd=3, http=session, password=SECRET, headers=[("Cookie", "chocolate")])
        stored = encode_error(error)
    assert SECRET not in stored
    assert vars(decode_error(stored)) == {"usd": 3, "http": None, "password": "***", "headers": [("Cookie", "***")]}


def test_huge_body_is_cut_and_stays_json():
    body = json.dumps({"trace": "é" * 200_000, "rows": [1] * 50_000, "code": "slow"})
    error = error_for(response_with(body.encode()))
    error.args = (body,)
    stored = encode_error(error)
    assert len(stored.encode()) <= STORED_BYTES_MAX
    assert decode_error(stored).response.json()["code"] == "slow"


class Unstable(Exception):
    def __str__(self):
        return str(id(self))


@pytest.mark.parametrize(
    "error", [Unstable(), Declined("visa", rows=iter([1])), Declined("visa", rows=[10**100] * 1_000)]
)
def test_error_that_would_differ_is_not_stored(error):
    assert encode_error(error) == ""


@pytest.mark.parametrize("name", ['"this","Error"', '"subprocess","Popen"', '"builtins","SystemExit"', "["])
def test_stored_data_can_only_name_loaded_errors(name):
    assert decode_error(encode_error(ValueError()).replace('"builtins","ValueError"', name)) is None
    assert "this" not in sys.modules


def test_urllib_body_is_readable_in_both_errors():
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with serving(Http, "later") as server, error_of(lambda: opener.open(server.url, b"{}", PATIENCE)) as error:
        rebuilt = replayed(error)
        assert json.load(error) == json.load(rebuilt) == {"error": {"message": "scripted"}}
    assert rebuilt.headers["Retry-After"] == "0"


def test_returned_response_keeps_its_body():
    with serving(Http, "429") as server, urllib3.PoolManager() as pool:
        response = pool.request("POST", server.url)
    assert replayed(error_for(response)).response.json() == response.json()


@pytest.mark.parametrize("action", ["rcpt 550", "rcpt reset", "message reset", "quit 421"])
def test_outcome_survives_without_the_traceback(action):
    def send():
        with smtplib.SMTP("127.0.0.1", server.port, "localhost", PATIENCE) as smtp:
            smtp.sendmail("shop@example.com", ["ada@example.com"], "Hello")

    with serving(Smtp, action) as server:
        error = error_of(send)
    assert outcome_of(linked(ValueError(), cause=replayed(replayed(error)))) == outcome_of(error)


async def test_grpc_error_keeps_its_code():
    with refusing() as port:
        options = [("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(f"127.0.0.1:{port}", options) as blocking:
            streamed = error_of(lambda: list(blocking.unary_stream("/shop/Pay")(b"", timeout=PATIENCE)))
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
            with pytest.raises(grpc.RpcError) as raised:
                await channel.unary_unary("/shop/Pay")(b"", timeout=PATIENCE)
        for error in (error_of(lambda: call_grpc(port)), streamed, raised.value):
            assert replayed(error).code() is grpc.StatusCode.UNAVAILABLE
