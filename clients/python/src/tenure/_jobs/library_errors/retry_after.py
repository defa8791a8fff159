"""Reads the HTTP status and the retry delay from a provider's response or exception."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any, Protocol

from tenure._base.durations import LONGEST

# HTTP statuses for overload: too many requests, unavailable (also vLLM's full queue), and Anthropic's "overloaded".
OVERLOAD_STATUSES = frozenset({429, 503, 529})
_PART = re.compile(r"(\d+(?:\.\d+)?)(ms|us|µs|ns|[dhms])")
_UNITS = {"d": 86_400, "h": 3_600, "m": 60, "s": 1, "ms": 1e-3, "us": 1e-6, "µs": 1e-6, "ns": 1e-9}
# Numbers above these thresholds are timestamps, in seconds and in milliseconds since 1970, rather than delays.
_SECONDS_SINCE_1970 = 1e9
_MS_SINCE_1970 = 1e12
# Gemini's ``retryDelay``, and "Please try again in 1.5s" of OpenAI and Groq.
_DELAY_IN_TEXT = re.compile(
    r"""(?:retryDelay[\\"':\s]+|(?:[Tt]ry again|[Rr]etry) in )((?:\d+(?:\.\d+)?(?:ms|[hms]))+)\b"""
)
_LIMIT_IN_TEXT = re.compile(r"((?:input |output )?tokens|requests) per |'type': '(tokens|requests)'", re.IGNORECASE)
# A reset time tells when a limit is completely refilled, which can be hours after it allows the next request.
GUESS_MAX_S = 60.0


class HasHeaders(Protocol):
    @property
    def headers(self) -> Any: ...


Answer = BaseException | HasHeaders | Mapping[str, str]
"""An exception of openai, anthropic, httpx, requests, aiohttp or urllib, their response, or its headers."""


@dataclass(frozen=True)
class Delay:
    """A delay before the next request. It is ``guessed`` if the provider has not asked for it."""

    seconds: float
    guessed: bool = False


def read_delay(status: int | None, headers: Mapping[str, str], text: str) -> Delay | None:
    """Return the delay in a response's headers or in the text of its error, or None if there is none.

    A timestamp is compared with the response's ``date`` header, if there is one.
    """
    now = _parse_date(headers.get("date", "")) or time.time()
    for name, unit in (("retry-after-ms", 1e-3), ("retry-after", 1)):
        found = _parse_delay_s(headers.get(name, ""), now)
        if found is not None:
            return Delay(min(found * unit, LONGEST))
    if named := _DELAY_IN_TEXT.search(text):
        found = _parse_delay_s(named[1], now)
        if found is not None:
            return Delay(min(found, LONGEST))
    # No delay is stated. The reset time of a rate limit is a useful guess only if such a limit may be the cause.
    found = _exhausted_reset(headers, text, now) if status in (429, None) else None
    return None if found is None else Delay(min(found, GUESS_MAX_S), guessed=True)


def _exhausted_reset(headers: Mapping[str, str], text: str, now: float) -> float | None:
    """Return the time until the rate limit that rejected the request resets, or None if that limit is unknown."""
    names = [name for name in headers if "ratelimit" in name and "reset" in name]
    parsed = {name: _parse_delay_s(headers[name], now) for name in names}
    resets = {name: seconds for name, seconds in parsed.items() if seconds is not None}
    # The request can pass only when all exhausted limits have reset.
    return max((resets[name] for name in _select_exhausted(list(resets), headers, text)), default=None)


def _select_exhausted(reset_names: list[str], headers: Mapping[str, str], text: str) -> list[str]:
    """Return the names of the reset headers whose limits have rejected the request. ``text`` is the error's."""
    remaining = {name: headers.get(name.replace("reset", "remaining")) for name in reset_names}
    if at_zero := [name for name in reset_names if remaining[name] == "0"]:
        return at_zero
    # A lack of tokens rarely leaves exactly 0, but the error names the limit.
    if named := _LIMIT_IN_TEXT.search(text):
        kind = (named[1] or named[2]).lower().replace(" ", "-")
        return [name for name in reset_names if kind in name]
    # If there is only one limit, and no header shows that it has capacity left, assume that it is the cause.
    if len(reset_names) == 1 and remaining[reset_names[0]] is None:
        return reset_names
    return []


def _parse_delay_s(text: str, now: float) -> float | None:
    """Parse a delay from "30", "0.5", "6m0s", "20ms", a date, or a timestamp in seconds or milliseconds since 1970."""
    text = text.strip()
    try:
        number = float(text)
    except ValueError:
        return _parse_duration_or_date(text, now)
    if not math.isfinite(number) or number < 0:  # some providers send -1 for "unknown"
        return None
    if number > _SECONDS_SINCE_1970:
        timestamp = number / 1_000 if number > _MS_SINCE_1970 else number
        return max(timestamp - now, 0.0)
    return number


def _parse_duration_or_date(text: str, now: float) -> float | None:
    """Return the seconds in a duration such as "6m0s", or until a date. Return None for any other text."""
    parts = _PART.findall(text)
    is_duration = parts and "".join(number + unit for number, unit in parts) == text
    if is_duration:
        return sum(float(number) * _UNITS[unit] for number, unit in parts)
    moment = _parse_date(text)
    return None if moment is None else max(moment - now, 0.0)


def _parse_date(text: str) -> float | None:
    """Parse an HTTP or RFC 3339 date into seconds since 1970. Return None if the text is neither."""
    for read in (datetime.fromisoformat, parsedate_to_datetime):
        try:
            found = read(text)
            return (found if found.tzinfo else found.replace(tzinfo=UTC)).timestamp()
        except (ValueError, TypeError, OverflowError):
            continue
    return None


def headers_of(answer: object) -> Mapping[str, str] | None:
    """Return the headers of an exception, a response or a mapping, with lowercase names. Return None if it has none."""
    response = attribute(answer, "response")
    candidates = (
        answer,
        attribute(answer, "litellm_response_headers"),
        attribute(answer, "headers"),
        attribute(response, "headers"),
        _aws_metadata(response).get("HTTPHeaders"),
    )
    # Each library has its own class for headers, but all of them have ``items``.
    methods = (attribute(each, "items") for each in candidates)
    found = [items() for items in methods if callable(items)]
    if not found:
        return None
    headers: dict[str, str] = {}
    for items in reversed(found):  # An earlier candidate overrides a later one.
        headers |= {str(name).lower(): str(value) for name, value in items}
    return headers


def _aws_metadata(response: object) -> Mapping[str, Any]:
    metadata = response.get("ResponseMetadata") if isinstance(response, dict) else None
    return metadata if isinstance(metadata, dict) else {}


def status_of(error: object) -> int | None:
    """Return an error's HTTP status: ``status_code`` (openai, anthropic), ``status`` (aiohttp) or ``code`` (urllib)."""
    response = attribute(error, "response")
    found = (attribute(error, "status_code"), attribute(response, "status_code"), attribute(error, "status"))
    others = (attribute(error, "code"), _aws_metadata(response).get("HTTPStatusCode"))
    return next((each for each in (*found, *others) if isinstance(each, int) and 100 <= each < 600), None)


def attribute(value: object, name: str) -> Any:
    """Return an attribute, or None if it is missing or its property raises RuntimeError."""
    try:
        return getattr(value, name, None)
    except RuntimeError:  # httpx raises this for a response without a request
        return None
