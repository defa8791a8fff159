"""How `tenure.providers` reads the responses of model providers that have no capacity."""

from __future__ import annotations

import time
from email.utils import formatdate
from types import SimpleNamespace
from typing import Any

import pytest
import tenure
from tenure import providers, testing

NOON = "Tue, 24 Mar 2026 12:00:00 GMT"


class StatusError(Exception):
    """As those of openai and anthropic."""

    def __init__(self, status: int, headers: dict[str, str] | None = None, code: str = "") -> None:
        super().__init__(f"Error code: {status}")
        self.status_code = status
        self.code = code
        request = SimpleNamespace(url=SimpleNamespace(host="api.example"))
        self.response = SimpleNamespace(status_code=status, headers=headers or {}, request=request)


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        ({}, None),
        ({"Retry-After": "3"}, 3),
        ({"retry-after": "0.5"}, 0.5),
        ({"retry-after-ms": "250", "retry-after": "1"}, 0.25),
        ({"Retry-After": "Tue, 24 Mar 2026 12:01:30 GMT", "Date": NOON}, 90),
        ({"Retry-After": "Tue, 24 Mar 2026 11:00:00 GMT", "Date": NOON}, 0),
        ({"Retry-After": "-1"}, None),
        ({"Retry-After": "nan"}, None),
        ({"Retry-After": "soon"}, None),
        ({"Retry-After": "9" * 400}, None),
        ({"retry-after": "1e300"}, 366 * 86_400),
        ({"x-ratelimit-reset-requests": "6m0s"}, 60),
        ({"x-ratelimit-reset-tokens": "20ms", "x-ratelimit-reset-requests": "1h2m3.5s"}, None),
        ({"retry-after": "1h2m3.5s"}, 3723.5),
        (
            {
                "x-ratelimit-remaining-requests": "0", "x-ratelimit-reset-requests": "2s",
                "x-ratelimit-remaining-tokens": "70", "x-ratelimit-reset-tokens": "6m0s",
            },
            2,
        ),
        ({"anthropic-ratelimit-tokens-reset": "2026-03-24T12:00:40Z", "date": NOON}, 40),
        ({"x-ratelimit-reset": "1774353610", "date": NOON}, 10),
        ({"x-ratelimit-reset": "1774353610500", "date": NOON}, 10.5),
        ({"x-ratelimit-limit-requests": "60"}, None),
    ],
)  # fmt: skip
def test_retry_after_is_parsed_in_every_form(headers: dict[str, str], seconds: float | None) -> None:
    found = [
        providers.retry_after(each) for each in (headers, StatusError(429, headers), SimpleNamespace(headers=headers))
    ]
    assert found == [seconds if seconds is None else pytest.approx(seconds)] * 3


def test_retry_after_date_uses_local_clock_without_date_header() -> None:
    after = providers.retry_after({"retry-after": formatdate(time.time() + 1_000, usegmt=True)})
    assert after is not None and 900 < after <= 1_000
    with pytest.raises(TypeError, match="expected a provider's exception"):
        providers.retry_after([30])  # type: ignore[arg-type]


@pytest.mark.gate
@pytest.mark.parametrize(
    ("error", "after"),
    [
        (StatusError(429, {"retry-after": "7"}), 7),
        (StatusError(503), 0),
        (StatusError(529), 0),
        (ExceptionGroup("two", [StatusError(429, {"retry-after": "7"}), StatusError(503, {"retry-after": "9"})]), 9),
        (StatusError(500), None),
        (StatusError(429, code="insufficient_quota"), None),
        (ExceptionGroup("two", [StatusError(429), ValueError("no text")]), None),
        (ValueError("no text"), None),
        (tenure.Permanent("bad input"), None),
    ],
)
async def test_overloaded_provider_defers_the_run(error: Exception, after: float | None) -> None:
    @providers.patient
    async def awaited(run: Any) -> None:
        raise error

    @providers.patient
    def called(run: Any) -> None:
        raise error

    for ended in (await testing.run(awaited), testing.run(called)):
        assert (ended.state == "not_now") == (after is not None), ended
        assert ended.retry_after == (after or 0)
        if after is not None:
            assert ended.error.startswith("api.example answers ")


def test_framework_error_is_classified_by_its_cause() -> None:
    with pytest.raises(tenure.NotNow) as raised, providers.patient:
        try:
            raise StatusError(429, {"retry-after": "7"})
        except StatusError as error:
            raise RuntimeError("the model has failed") from error
    assert raised.value.after == 7


@pytest.mark.parametrize(
    ("after", "state", "seconds"),
    [(StatusError(429, {"retry-after": "7"}), "not_now", 7), (StatusError(429), "retrying", 0), (7, "retrying", 7)],
)
def test_retry_with_provider_delay_is_a_deferral(after: Any, state: str, seconds: float) -> None:
    def handler(run: tenure.SyncRun) -> None:
        raise tenure.Retry("busy", after=after)

    ended = testing.run(handler)
    assert (ended.state, ended.retry_after) == (state, seconds)
