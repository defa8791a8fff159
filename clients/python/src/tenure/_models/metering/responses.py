"""Finds the usage in a provider's response while its body passes by, as JSON, server-sent events or AWS frames.

Memory is bounded for a body of any size, and the body may be split into chunks anywhere.

`latest` is the latest object with a usage. It is *complete* if it covers all the output, and *final* if no later
event can change it. *Pruning* empties the long strings and arrays of a document that is too large to keep.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from tenure._models.metering.event_stream import EventStream
from tenure._models.metering.output import BYTES_PER_TOKEN, estimate_output
from tenure._models.metering.requests import as_object

# A document up to this size is parsed whole. A larger one loses its long strings and arrays first.
DOCUMENT_BYTES_MAX = 1 << 20
ARRAY_BYTES_MAX = 1 << 17
STRING_BYTES_MAX = 1 << 10
# An event that only reports usage is smaller than this, so a larger one is never withheld from the caller.
WITHHELD_BYTES_MAX = 1 << 14

STRUCTURE = re.compile(rb'["\[\]]')
IN_STRING = re.compile(rb'["\\]')
LINE = re.compile(rb"[^\r\n]*(?:\r\n|\r|\n)|[^\r\n]+")
USAGE_KEYS = ("usage", "usageMetadata")
UNFINISHED = ("queued", "in_progress")
FAILED_FINISHES = ("error", "insufficient_system_resource")  # The second is DeepSeek's.
BEDROCK_METRICS = "amazon-bedrock-invocationMetrics"
DATA = b"data:"
# White space and a byte order mark, which can precede both JSON and events.
PADDING = b" \t\r\n\xef\xbb\xbf"
ID_LENGTH_MAX = 256
COST_HEADER = "x-litellm-response-cost"


class Document:
    """Collects one JSON document in bounded memory."""

    def __init__(self) -> None:
        self._text = bytearray()
        self._is_pruning = False  # True once the document is too large to keep whole
        self._broken = False  # True if it is too large even without its long strings and arrays
        self._escaped = False  # True after a backslash in a string
        # The offsets of the open string and of the outermost open array, and whether each has grown too long.
        self._string_start: int | None = None
        self._array_start = 0
        self._array_depth = 0
        self._is_string_too_long = False
        self._is_array_too_long = False

    def add(self, data: bytes) -> None:
        if not self._is_pruning:
            if len(self._text) + len(data) <= DOCUMENT_BYTES_MAX:
                self._text += data
                return
            # The document has just become too large, so prune the part that was already collected too.
            earlier = bytes(self._text)
            self._text = bytearray()
            self._is_pruning = True
            self._prune(earlier)
        self._prune(data)

    def parse(self) -> Any:
        """Return the document's value, the text "[DONE]" that ends some streams, or None if it is malformed."""
        if self._broken:
            return None
        try:
            return json.loads(self._text.decode("utf-8", "replace"))
        except (ValueError, RecursionError):
            return "[DONE]" if self._text.strip() == b"[DONE]" else None

    def _prune(self, data: bytes) -> None:
        """Append data, but leave long strings and arrays empty. The scan jumps between quotes and brackets."""
        at = 0
        while at < len(data) and not self._broken:
            if self._escaped:
                self._keep(data[at : at + 1])
                self._escaped = False
                at = at + 1
                continue
            signs = STRUCTURE if self._string_start is None else IN_STRING
            found = signs.search(data, at)
            end = len(data) if found is None else found.end()
            # Copy at most one byte above the limit, which is enough for `_keep` to notice the excess.
            self._keep(data[at : min(end, at + DOCUMENT_BYTES_MAX + 1)])
            at = end
            if found is not None:
                self._track_sign(found[0])

    def _keep(self, data: bytes) -> None:
        """Append data, unless the open string, the open array or the whole document would be too long."""
        size = len(self._text) + len(data)
        if self._is_string_too_long or self._is_array_too_long:
            return
        if self._string_start is not None and size - self._string_start > STRING_BYTES_MAX:
            self._is_string_too_long = True
        elif self._array_depth and size - self._array_start > ARRAY_BYTES_MAX:
            self._is_array_too_long = True
        elif size > DOCUMENT_BYTES_MAX:
            self._broken = True
        else:
            self._text += data

    def _track_sign(self, sign: bytes) -> None:
        """Track a backslash, a bracket or a quote. Empty a string or an array that closes and was too long."""
        if sign == b"\\":
            self._escaped = True
        elif sign == b"[":
            if not self._array_depth:
                self._array_start = len(self._text)
            self._array_depth += 1
        elif sign == b"]":
            self._array_depth = max(self._array_depth - 1, 0)
            if self._is_array_too_long and not self._array_depth:
                self._text[self._array_start :] = b"]"
                self._is_array_too_long = False
        elif self._string_start is None:  # an opening quote
            self._string_start = len(self._text)
        else:
            # This is a closing quote.
            if self._is_string_too_long:
                self._text[self._string_start :] = b'"'
                self._is_string_too_long = False
            self._string_start = None


class ResponseReader:
    """Reads the usage of one successful response.

    ``choices`` is the number of answers that were requested. With ``hide_usage``, `feed` removes the event that only
    reports usage, because a caller that did not ask for it may expect a choice in each event. ``cost`` is the value of
    the response's `COST_HEADER`.

    `feed` passes on nothing of a stream after an error. It passes the error's own event only if SDKs raise for that.
    """

    def __init__(self, *, choices: int = 1, hide_usage: bool = False, cost: str | None = None) -> None:
        # The latest object with a usage, in the format of a response that is not streamed.
        self.latest: dict[str, Any] | None = None
        # True if `latest` covers all the output, and if no later event can change it.
        self.complete = False
        self.final = False
        # Whether the body has held an error, and whether it has reached its end, with or without a usage.
        self.failed = False
        self.ended = False
        self.error: dict[str, Any] | None = None  # the first error of the body or of a choice
        self.closed = False  # True after the event that closes a stream
        self.status: object = None  # the last one that the response has stated
        # The ID under which the provider stores the response, and whether it has said that it works in the background.
        self.id: str | None = None
        self.background = False
        # The output so far: its estimated model tokens, and the events with output, each of which has at least one.
        self.output_tokens = 0
        self.output_events = 0
        self._document_bytes = 0
        self.is_cut = False  # True once the caller gets no further event
        self._unfinished_choices = choices  # the answers that have no finish reason yet
        self._hide_usage = hide_usage
        self._cost = cost
        # The first byte shows whether the body has events, because not every server sends the right content type.
        self._has_events: bool | None = None
        self._frames: EventStream | None = None
        self._document = Document()
        self._line_start = b""  # the first bytes of the current line
        self._after_cr = False
        self._is_usage_only = False  # True if the last event only reports usage
        self._is_oversized = False  # True while an event passes that is too large to withhold
        self._withheld = bytearray()  # the current event, until its end shows whether the caller gets it

    def feed(self, chunk: bytes) -> bytes:
        """Read a chunk of the body. Return the bytes for the caller, which include every event that has ended."""
        # Only Bedrock's binary frames start with a zero byte, which is the highest byte of the frame's size.
        if self._has_events is None and chunk.startswith(b"\0"):
            self._has_events = True
            self._frames = EventStream()
        if self._frames is not None:
            for event in self._frames.feed(chunk):
                self._read_frame(event)
            return chunk

        # The format is still unknown. The first byte after the padding tells JSON from server-sent events.
        if self._has_events is None:
            rest = chunk.lstrip(PADDING)
            if not rest:
                return chunk
            self._has_events = not rest.startswith((b"{", b"["))
            padding = chunk[: -len(rest)]
            return padding + self.feed(rest)
        if not self._has_events:
            self._document.add(chunk)
            self._document_bytes += len(chunk)
            self.output_tokens = self._document_bytes // BYTES_PER_TOKEN
            return chunk
        return self._feed_events(chunk)

    def _feed_events(self, chunk: bytes) -> bytes:
        """Read server-sent events, and return the bytes for the caller.

        With ``hide_usage``, each event is withheld until its end, and dropped if it only reports usage.
        """
        passed = bytearray()
        for line in LINE.findall(chunk):
            # A chunk can end between the two bytes of a line break.
            is_rest_of_break = self._after_cr and line == b"\n"
            self._after_cr = line.endswith(b"\r")
            ends_event = not is_rest_of_break and self._read_line(line)
            if self.is_cut:
                continue

            self._withheld += line
            # The late "\n" of an event's blank line is passed or dropped like that event.
            completes_blank_line = is_rest_of_break and len(self._withheld) == 1 and not self._is_oversized
            if ends_event or completes_blank_line:
                is_dropped = self._hide_usage and self._is_usage_only and not self._is_oversized
                if not is_dropped:
                    passed += self._withheld
                self._withheld.clear()
                self._is_oversized = False
                self.is_cut = self.error is not None
            elif self._is_oversized or len(self._withheld) > WITHHELD_BYTES_MAX:
                # This event is too large to be a usage report, so its lines pass at once.
                passed += self._withheld
                self._withheld.clear()
                self._is_oversized = True
        if not self._hide_usage and not self.is_cut:
            passed += self._withheld
            self._withheld.clear()
        return bytes(passed)

    def end(self) -> bytes:
        """Note that the body has ended without an error. Return the remaining bytes for the caller.

        A stream also ends cleanly if a proxy cuts it, so its end alone does not complete the usage.
        """
        self._is_usage_only = False
        value = self._document.parse()
        if self._has_events:
            self._read_event(value)
        elif isinstance(value, list):  # Gemini's stream without `alt=sse`
            for event in value:
                self._read_event(event)
        elif isinstance(value, dict):
            self._read_whole_response(value)
        self._document = Document()
        # The last event may lack its blank line, and then it is still withheld.
        return b"" if self._is_usage_only or self.is_cut else bytes(self._withheld)

    def _read_whole_response(self, response: dict[str, Any]) -> None:
        """Read a response that was not streamed."""
        self._note_id_and_status(response, waiting=UNFINISHED)
        self.failed = bool(response.get("error")) or self.status == "failed"
        if self.failed:
            self._note_error(response.get("error") or {"code": "failed"})
        self._note_failed_choice(response.get("choices"))
        self.ended = True
        has_usage = self._keep_if_usage(response)
        self.complete = has_usage and response.get("status") not in UNFINISHED

    def _read_line(self, line: bytes) -> bool:
        """Read a line or a part of one. Return whether it ends an event."""
        text = line.rstrip(b"\r\n")
        # A chunk can end inside "data:", so the first bytes of a line are collected across calls.
        missing = len(DATA) - len(self._line_start)
        self._line_start += text[:missing]
        if self._line_start == DATA:
            self._document.add(line[missing:])
        has_line_break = len(text) < len(line)
        if not has_line_break:  # The line continues in the next chunk.
            return False
        is_blank = not self._line_start
        self._line_start = b""
        if is_blank:
            document = self._document
            self._document = Document()
            self._read_event(document.parse())
        return is_blank

    def _read_frame(self, event: dict[str, Any]) -> None:
        """Read an event of Bedrock. The last one has the usage."""
        if "metrics" in event and self._keep_if_usage(event):  # Converse
            self.complete = True
            self.final = True
            return
        self._read_event(event)
        # Use Bedrock's metrics only if the model has reported no complete usage. They omit the retention of the cache.
        if not self.complete and self._keep_if_usage({"usage": event.get(BEDROCK_METRICS)}):
            self.complete = True
            self.final = True

    def _read_event(self, event: Any) -> None:
        """Update the usage and the state of the stream from one parsed event of any provider."""
        self._is_usage_only = False
        if event == "[DONE]":
            self._read_done()
        if not isinstance(event, dict):
            return

        if self._has_events and (tokens := estimate_output(event)):
            self.output_tokens += tokens
            self.output_events += 1

        # First note how the stream stands, and then take the usage from where this provider puts it.
        kind = event.get("type")
        inner = event.get("response") or event.get("interaction")
        if event.get("error") or kind in ("error", "response.failed"):
            self.failed = True
            error = event.get("error") or (as_object(inner).get("error") if inner else event)
            self._note_error(error)
            self.is_cut |= not event.get("error") and kind != "error"
        if kind in ("message_stop", "response.completed", "response.incomplete"):
            self.ended = True
            self.closed = True
        if kind == "message_start" and isinstance(event.get("message"), dict):  # Anthropic
            self._keep_if_usage(event["message"])
        elif kind == "message_delta" and isinstance(event.get("usage"), dict):
            self._merge_anthropic_usage(event["usage"])
        elif kind == "message_stop":
            self.final = self.complete
        elif isinstance(inner, dict):  # OpenAI's responses
            self._note_id_and_status(inner, waiting=("queued",))
            if inner.get("status") not in UNFINISHED and self._keep_if_usage(inner):
                self.complete = True
                self.final = True
        else:
            self._read_chunk(event)

    def _read_done(self) -> None:
        """Close the stream. The last usage is final, unless an error came before that usage was complete."""
        self.ended = True
        self.closed = True
        has_failed_early = self.failed and not self.complete
        self.complete = self.latest is not None and not has_failed_early
        self.final = self.complete

    def _merge_anthropic_usage(self, final_counts: dict[str, Any]) -> None:
        """Add the counts at the end of a stream to the input count, which Anthropic has sent at the start."""
        answer = self.latest or {}
        stated_counts = {name: value for name, value in final_counts.items() if value is not None}
        usage = {**as_object(answer.get("usage")), **stated_counts}
        self.complete = self._keep_if_usage({**answer, "usage": usage}) and "input_tokens" in usage

    def _read_chunk(self, event: dict[str, Any]) -> None:
        """Read a chunk of OpenAI's chat or of Gemini. Some servers report a running total in each one."""
        choices = event.get("choices") or event.get("candidates")
        self._note_failed_choice(choices)
        if isinstance(choices, list):
            for choice in choices:
                if isinstance(choice, dict) and (choice.get("finish_reason") or choice.get("finishReason")):
                    self._unfinished_choices -= 1
        feedback = event.get("promptFeedback")
        if isinstance(feedback, dict) and feedback.get("blockReason"):
            self._unfinished_choices = 0  # Gemini has blocked the prompt, so no answer follows.
        if self._unfinished_choices <= 0:
            self.ended = True
        if self._keep_if_usage(event):
            self._is_usage_only = "usage" in event and not choices and not event.get("error")
            # OpenAI sends the final usage in a chunk with an empty list of choices.
            is_final_usage = self._is_usage_only and "choices" in event
            self.complete = self._unfinished_choices <= 0 or is_final_usage

    def _note_failed_choice(self, choices: object) -> None:
        for choice in map(as_object, choices if isinstance(choices, list) else ()):
            if choice.get("finish_reason") in FAILED_FINISHES or choice.get("error"):
                self.status = "failed"
                self.is_cut |= not self.failed
                self._note_error(choice.get("error") or {"code": choice["finish_reason"]})

    def _note_error(self, error: object) -> None:
        if self.error is None:
            self.error = error if isinstance(error, dict) else {"message": error}

    def _note_id_and_status(self, response: dict[str, Any], waiting: tuple[str, ...]) -> None:
        """Note a response's ID and status. A status in ``waiting`` shows that it runs in the background."""
        name = response.get("id")
        if isinstance(name, str) and len(name) <= ID_LENGTH_MAX:
            self.id = name
        self.status = response.get("status")
        if response.get("background") is True or self.status in waiting:
            self.background = True

    def _keep_if_usage(self, answer: dict[str, Any]) -> bool:
        """Keep an object as `latest` if it has a usage. Return whether it has one."""
        if not any(isinstance(answer.get(key), dict) and answer[key] for key in USAGE_KEYS):
            return False
        usage = answer.get("usage")
        # LiteLLM's proxy reports the cost in a header. Add it to a usage that states no cost of its own.
        if self._cost and isinstance(usage, dict) and not usage.get("cost"):
            answer = {**answer, "usage": {**usage, "cost": self._cost}}
        self.latest = answer
        return True


def stored_sizes(answer: dict[str, Any], tokens: int) -> Iterator[tuple[str, int]]:
    """Yield the IDs of a response and of its output items, each with the most model tokens that it stands for."""
    output = as_object(answer.get("usage")).get("output_tokens")
    items = answer.get("output")
    sizes = [(answer, tokens)]
    if isinstance(items, list):
        # An item has no count of its own, so the whole output bounds it.
        item_size = output if isinstance(output, int) and output > 0 else tokens
        sizes += [(as_object(item), item_size) for item in items]
    for holder, size in sizes:
        name = holder.get("id")
        if isinstance(name, str) and len(name) <= ID_LENGTH_MAX:
            yield name, size
