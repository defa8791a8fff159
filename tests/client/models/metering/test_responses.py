"""Reading the usage from a response that passes by in chunks."""

from __future__ import annotations

import base64
import json
import struct
import tracemalloc

import pytest
from tenure._models.metering import responses
from tenure._models.metering.responses import ResponseReader, stored_sizes
from tenure._models.metering.usage import read_usage

USAGE = {"prompt_tokens": 10, "completion_tokens": 5}
TEXT = {"choices": [{"delta": {"content": 'é \u2028 "usage": [\\'}}], "usage": None}
STOP = {"choices": [{"finish_reason": "stop"}]}
ONLY_USAGE = {"choices": [], "usage": USAGE}
START = {"type": "message_start", "message": {"usage": {"input_tokens": 10, "output_tokens": 1}}}
DELTA = {"type": "message_delta", "usage": {"input_tokens": None, "output_tokens": 5}}
RESPONSE = {"status": "completed", "usage": {"input_tokens": 10, "output_tokens": 5}}
GEMINI = {"candidates": [{}], "usageMetadata": {"promptTokenCount": 10, "totalTokenCount": 10}}
GEMINI_STOP = {
    "candidates": [{"finishReason": "STOP"}],
    "usageMetadata": {"promptTokenCount": 10, "candidatesTokenCount": 5, "totalTokenCount": 15},
}
CONVERSE_END = {"usage": {"inputTokens": 10, "outputTokens": 5}, "metrics": {}}
INVOKE_END = {"amazon-bedrock-invocationMetrics": {"inputTokenCount": 10, "outputTokenCount": 5}}


def sse(*events, newline="\n"):
    texts = [each if isinstance(each, str) else json.dumps(each, ensure_ascii=False) for each in events]
    return "".join(f": hi{newline}event: x{newline}data: {text}{newline}{newline}" for text in texts).encode()


def frames(*events, wrapped=False):
    """Encode an AWS event stream, with seven bytes of headers in each frame and without checksums."""
    body = b""
    for event in events:
        payload = json.dumps(event).encode()
        payload = json.dumps({"bytes": base64.b64encode(payload).decode()}).encode() if wrapped else payload
        body += struct.pack(">III", 23 + len(payload), 7, 0) + b"headers" + payload + bytes(4)
    return body


def read(body, size, **options):
    reader = ResponseReader(**options)
    passed = b"".join(reader.feed(body[at : at + size]) for at in range(0, len(body), size))
    return reader, passed + reader.end()


def tokens(reader):
    return read_usage(reader.latest, None)[1] if reader.complete else None


@pytest.mark.parametrize(
    "body",
    [
        sse(TEXT, STOP, ONLY_USAGE, "[DONE]"),
        sse(TEXT, {**STOP, "usage": USAGE}, newline="\r"),
        sse(START, {"type": "ping"}, DELTA, {"type": "message_stop"}),
        sse({"response": {"status": "in_progress", "usage": None}}, {"response": {**RESPONSE, "status": "incomplete"}}),
        sse(GEMINI, GEMINI_STOP, newline="\r\n"),
        b"\xef\xbb\xbfdata:" + json.dumps(ONLY_USAGE, indent=1).replace("\n", "\r\ndata:").encode(),
        json.dumps([GEMINI, GEMINI_STOP]).encode(),
        b"\n \n" + json.dumps(RESPONSE).encode(),
        frames({"delta": {"text": "hi"}}, CONVERSE_END),
        frames(START, DELTA, {"type": "message_stop", **INVOKE_END}, wrapped=True),
        frames({"generation": "hi"}, INVOKE_END, wrapped=True),
    ],
    ids=range(11),
)
def test_usage_is_found_wherever_the_chunks_end(body):
    for size in (1, 2, 3, 7, 50, len(body)):
        reader, passed = read(body, size)
        assert (tokens(reader), passed) == (15, body)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (frames({"delta": "A" * (2 << 20)}, [], {"bytes": "?!a"}, CONVERSE_END), 15),
        (frames(CONVERSE_END)[:-1], None),
        (bytes(12) + frames(CONVERSE_END), None),
        (frames(START, {"message": "throttled"}, wrapped=True), None),
    ],
    ids=["large and odd frames", "cut", "malformed", "failed"],
)
def test_an_aws_stream_is_complete_only_with_its_last_frame(body, expected):
    reader, passed = read(body, 50_000)
    assert (tokens(reader), passed) == (expected, body)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"<html>",
        json.dumps(RESPONSE).encode()[:-1],
        json.dumps({**RESPONSE, "status": "queued"}).encode(),
        sse(TEXT, STOP, "[DONE]"),
        sse({**TEXT, "usage": USAGE}),
        sse({**TEXT, "usage": USAGE}, {"error": {"message": "no"}}),
        sse(START, {"type": "error", "error": {"type": "overloaded_error"}}),
        sse(DELTA, {"type": "message_stop"}),
        sse({"response": {"status": "failed", "usage": None}}),
        sse(GEMINI),
        sse(5, [], {"choices": 1, "usage": 2, "message": 3}, {"type": "message_start"}, "{"),
    ],
    ids=range(12),
)
def test_a_partial_or_missing_usage_is_not_complete(body):
    reader, passed = read(body, 5)
    assert (reader.complete, reader.final, passed) == (False, False, body)


@pytest.mark.parametrize(
    ("error", "is_passed"),
    [
        ({"error": {"message": "no"}}, True),
        ({"type": "error", "code": "no"}, True),
        ({"choices": [{"finish_reason": "error"}]}, False),
        ({"choices": [{"error": {"code": 502}}]}, False),
        ({"type": "response.failed", "response": {"status": "failed"}}, False),
    ],
)
def test_stream_is_cut_at_its_error(error, is_passed):
    reader, passed = read(sse({**TEXT, "usage": USAGE}, error, TEXT, "[DONE]"), 9_999)
    assert passed == sse({**TEXT, "usage": USAGE}, *[error] * is_passed)
    assert not (reader.failed and reader.complete)


def test_usage_is_complete_only_when_every_choice_has_finished():
    assert not read(sse(GEMINI_STOP), 99, choices=2)[0].complete
    assert read(sse(GEMINI_STOP, GEMINI_STOP), 99, choices=2)[0].complete


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_usage_event_is_hidden_and_other_events_pass_without_delay(newline):
    long = {"choices": [{"delta": {"content": "x" * 20_000}}]}
    shown = [{"choices": [], "prompt_filter_results": []}, TEXT, long, {**STOP, "usage": USAGE}]
    for size in (1, 2, 13, 10**6):
        reader = ResponseReader(hide_usage=True)
        for event in (*shown, ONLY_USAGE, "[DONE]"):
            data = sse(event, newline=newline)
            passed = b"".join(reader.feed(data[at : at + size]) for at in range(0, len(data), size))
            assert passed == (b"" if event is ONLY_USAGE else data)
        assert reader.final and tokens(reader) == 15 and reader.end() == b""


@pytest.mark.parametrize("size", [1, 7, 10**6])
def test_large_response_is_parsed_with_long_values_dropped(monkeypatch, size):
    for name, value in (("DOCUMENT_BYTES_MAX", 400), ("ARRAY_BYTES_MAX", 100), ("STRING_BYTES_MAX", 30)):
        monkeypatch.setattr(responses, name, value)
    usage = {**USAGE, "iterations": [{"a": ["]"]}]}
    text = '\\"[' * 200
    body = {"id": 'a"]', "data": [[1.5, text, "]"]] * 50, "usage": usage, "output": [{"text": text}], "text": text}
    reader, _ = read(json.dumps(body).encode(), size)
    assert reader.latest == {"id": 'a"]', "data": [], "usage": usage, "output": [{"text": ""}], "text": ""}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("start", "filler", "end", "found"),
    [
        (b'{"data": [', b"0.25,", b"1], ", 15),
        (b'data: {"choices": [{"finish_reason": "stop", "image": "', b"AAAAA", b'"}], ', 15),
        (b'{"data": ', b"     ", b"1, ", None),
    ],
)
def test_memory_is_bounded(start, filler, end, found):
    reader = ResponseReader(hide_usage=True)
    chunk = filler * 13_000
    tracemalloc.start()
    try:
        for each in (start, *[chunk] * 100, end, json.dumps({"usage": USAGE}).encode()[1:]):
            reader.feed(each)
        reader.end()
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()
    assert tokens(reader) == found


def test_token_counts_are_stored_by_response_and_item_id():
    answer = {**RESPONSE, "id": "resp", "output": [{"id": "item"}, {"id": "x" * 999}, 5]}
    assert dict(stored_sizes(answer, 15)) == {"resp": 15, "item": 5}
