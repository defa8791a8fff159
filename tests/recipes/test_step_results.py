"""Results of real SDKs are stored by one process and read by another (``make test-frameworks``).

The second process imports the packages and decodes before it makes any call, as a later attempt does.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pydantic
import pytest
from tenure._inspection.codec import codec

KEY = "sk_test_never_stored"
ANSWER = json.dumps({"city": "Oslo", "day": "2026-01-02"})
CHARGE = {"id": "ch_1", "object": "charge", "amount": 5, "description": "", "billing_details": {"name": "Ada"}}
RESPONSES: dict[str, Any] = {
    "/chat/completions": {
        "id": "c1",
        "object": "chat.completion",
        "created": 1,
        "model": "m",
        "new_field": {"a": [1]},
        "choices": [{"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": ANSWER}}],
        "usage": {"prompt_tokens": 1, "completion_tokens": 2, "total_tokens": 3},
    },
    "/responses": {
        "id": "r1",
        "object": "response",
        "created_at": 1,
        "model": "m",
        "tools": [],
        "output": [
            {
                "type": "message",
                "id": "m1",
                "role": "assistant",
                "status": "completed",
                "content": [{"type": "output_text", "text": ANSWER, "annotations": []}],
            }
        ],
    },
    "/models": {"object": "list", "data": [{"id": "m", "object": "model", "created": 1, "owned_by": "us"}]},
    "/v1/messages": {
        "id": "m1",
        "type": "message",
        "role": "assistant",
        "model": "m",
        "stop_reason": "tool_use",
        "content": [{"type": "text", "text": ANSWER}, {"type": "tool_use", "id": "t", "name": "f", "input": {"a": 1}}],
        "usage": {"input_tokens": 1, "output_tokens": 2},
    },
    "/v1/charges/ch_1": CHARGE,
    "/v1/charges": {"object": "list", "url": "/v1/charges", "has_more": False, "data": [CHARGE]},
    "/": {"Table": {"TableName": "orders", "CreationDateTime": 1767323045.5}, "Item": {"a": {"B": "AP8="}}},
}
PRELUDE = f"""
import datetime, sys
import pydantic
from tenure._inspection.codec.codec import decode, encode
URL, KEY = sys.argv[1], {KEY!r}
ASK = dict(model="m", messages=[dict(role="user", content="Where?")])
class Trip(pydantic.BaseModel):
    city: str
    day: datetime.date
"""
STORE = "sys.stdout.buffer.write(encode(call()))"
READ = """
data, before = sys.stdin.buffer.read(), set(sys.modules)
back = decode(data)
assert set(sys.modules) == before, set(sys.modules) - before
"""
SAME = "fresh = call(); assert back == fresh and type(back) is type(fresh), (back, fresh)"
SAME_MODEL = SAME + "; assert back.model_dump_json(warnings=False) == fresh.model_dump_json(warnings=False)"
OPENAI = "import openai; client = openai.OpenAI(base_url=URL, api_key=KEY)"
ANTHROPIC = "import anthropic; client = anthropic.Anthropic(base_url=URL, api_key=KEY)"
STRIPE = "import stripe; stripe.api_base = URL; Charge = stripe.Charge"
BOTO = """import boto3
options = dict(endpoint_url=URL, region_name="us-east-1", aws_access_key_id="id", aws_secret_access_key=KEY)
client, table = boto3.client("dynamodb", **options), boto3.resource("dynamodb", **options).Table("orders")"""
ATTRS = """import attrs
@attrs.frozen(cache_hash=True)
class Slotted:
    name: str = attrs.field(converter=lambda name: name + "!")
@attrs.frozen(cache_hash=True, slots=False)
class Open:
    name: str"""
# Setup, the step's call, and what must hold for the decoded result `back`.
CASES = {
    "openai completion": (
        OPENAI,
        "client.chat.completions.create(**ASK)",
        f"assert back._request_id == 'req_1' and back.new_field == dict(a=[1]) and back.to_dict(); {SAME_MODEL}",
    ),
    "openai parsed completion": (
        OPENAI + "; parse = client.chat.completions.parse",
        "parse(**ASK, response_format=Trip)",
        f"assert back.choices[0].message.parsed == Trip(city='Oslo', day='2026-01-02'); {SAME_MODEL}",
    ),
    "openai parsed response": (
        OPENAI + "; parse = client.responses.parse",
        "parse(model='m', input='Where?', text_format=Trip)",
        f"assert back.output_parsed.city == 'Oslo'; {SAME_MODEL}",
    ),
    "openai page": (
        OPENAI + "; models = client.models",
        "models.list(extra_headers={'X-Key': KEY})",
        "assert list(back) == call().data",
    ),
    "anthropic message": (ANTHROPIC, "client.messages.create(**ASK, max_tokens=9)", SAME_MODEL),
    "anthropic parsed message": (
        ANTHROPIC + "; parse = client.messages.parse",
        "parse(**ASK, max_tokens=9, output_format=Trip)",
        f"assert back.parsed_output.city == 'Oslo'; {SAME_MODEL}",
    ),
    "stripe object": (
        STRIPE,
        "Charge.retrieve('ch_1', api_key=KEY, stripe_account='acct_1')",
        f"assert (back.billing_details.name, back.stripe_account, back.api_key) == ('Ada', 'acct_1', None); {SAME}",
    ),
    "stripe list": (
        STRIPE,
        "Charge.list(customer='cus_1', api_key=KEY)",
        f"{SAME}; assert back._retrieve_params == dict(customer='cus_1') and list(back.auto_paging_iter())",
    ),
    "stripe not loaded": (
        "import stripe",
        f"stripe.StripeClient(KEY, base_addresses=dict(api=URL)).v1.charges.retrieve({CHARGE['id']!r})",
        "assert (back.amount, back['billing_details'].name) == (5, 'Ada') and decode(encode(back)).id == 'ch_1'",
    ),
    "boto3 times": (BOTO, "client.describe_table(TableName='orders')", SAME),
    "boto3 items": (BOTO, "table.get_item(Key=dict(a=1))", SAME),
    "langchain messages": (
        "from langchain_core.messages import AIMessage, HumanMessage",
        "[HumanMessage('Hi'), AIMessage('', tool_calls=[dict(name='f', args=dict(a=(1,)), id='t')])]",
        SAME,
    ),
    "numpy": (
        "import numpy",
        "[numpy.arange(6, dtype='float32').reshape(2, 3).T, numpy.float64(0.5), numpy.bool_(True), numpy.str_(''), "
        "numpy.array([]), numpy.array(['a', 'bc']), numpy.datetime64('2026-01-02')]",
        "assert repr(back) == repr(call()) and back[0].flags.writeable",
    ),
    "attrs": (ATTRS, "{Slotted('a'), Open('b')}", SAME),
}


class Provider(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = json.dumps(RESPONSES[self.path.partition("?")[0]]).encode()
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Request-Id", "req_1")
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        self.do_POST()


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def run_python(url: str, *parts: str, given: bytes = b"") -> bytes:
    command = [sys.executable, "-c", "\n".join([PRELUDE, *parts]), url]
    environment = {"AWS_EC2_METADATA_DISABLED": "true"}
    done = subprocess.run(command, input=given, env=environment, capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


@pytest.mark.parametrize("case", CASES)
def test_result_decodes_in_another_process_without_api_key(case: str, url: str) -> None:
    setup, call, check = CASES[case]
    pytest.importorskip(setup.split()[1].rstrip(";").partition(".")[0], reason="make test-frameworks")
    program = f"{setup}\ncall = lambda: {call}"
    data = run_python(url, program, STORE)
    assert KEY.encode() not in data
    assert run_python(url, program, READ, check, "print('checked')", given=data).strip() == b"checked"


def test_clients_and_errors_that_hold_a_request_are_rejected(url: str) -> None:
    for package in ("openai", "anthropic", "boto3", "stripe"):
        pytest.importorskip(package, reason="make test-frameworks")
    check = """
response = gpt.models.with_raw_response.list()
values = [gpt, gpt.chat, claude, client, table, response, openai.APITimeoutError(response.http_request)]
for value in [*values, stripe.StripeClient(KEY)]:
    try:
        assert KEY.encode() not in encode(value), value
    except (TypeError, ValueError) as error:
        assert "cannot be stored" in str(error) and KEY not in str(error)
    else:
        assert value not in (gpt, claude, client)
print("checked")
"""
    assert run_python(url, OPENAI, "gpt = client", ANTHROPIC, "claude = client", BOTO, STRIPE, check) == b"checked\n"


def test_text_of_a_langchain_message_is_stored() -> None:
    text = pytest.importorskip("langchain_core.messages", reason="make test-frameworks").AIMessage("Hello").text
    stored = codec.decode(codec.encode(text))
    assert stored == "Hello"
    assert type(stored) is type(text)


def test_stored_prompt_template_still_formats() -> None:
    prompts = pytest.importorskip("langchain_core.prompts", reason="make test-frameworks")
    template = prompts.ChatPromptTemplate([("system", "Help."), ("human", "{question}")])
    assert codec.decode(codec.encode(template)).invoke("Why?") == template.invoke("Why?")


def test_parsing_error_beside_an_answer_is_stored() -> None:
    with pytest.raises(pydantic.ValidationError) as caught:
        pydantic.TypeAdapter(int).validate_python("many")
    stored = codec.decode(codec.encode({"raw": "many", "parsing_error": caught.value}))
    assert stored["parsing_error"].errors() == caught.value.errors()


def test_slack_response_is_stored_without_its_token() -> None:
    web = pytest.importorskip("slack_sdk.web", reason="make test-frameworks")
    request = {"client": web.WebClient("hunter2"), "http_verb": "POST", "api_url": "", "req_args": {"token": "hunter2"}}
    response = web.SlackResponse(**request, data={"ts": "1"}, headers={"Set-Cookie": "hunter2"}, status_code=200)
    stored = codec.encode(response)
    assert b"hunter2" not in stored
    assert codec.decode(stored)["ts"] == "1"
