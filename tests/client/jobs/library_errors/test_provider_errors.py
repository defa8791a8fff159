"""Whether waiting helps after a provider's error, and for how long. tests/recipes repeats this with the real SDKs."""

from __future__ import annotations

import pickle
from typing import Any

import pytest
import tenure
from tenure import providers
from tenure._jobs.library_errors.provider_errors import classify, classify_response

from tests.client.test_providers import StatusError

GROQ = {
    "x-ratelimit-remaining-requests": "7000",
    "x-ratelimit-reset-requests": "7h12m",
    "x-ratelimit-remaining-tokens": "41",
    "x-ratelimit-reset-tokens": "1.8s",
}
BILLING_CODES = [
    "insufficient_quota",
    "billing_hard_limit_reached",
    "credit_balance_exhausted",
    "organization_spend_limit_exceeded",
    "project_spend_limit_exceeded",
    "organization_usage_limit_exceeded",
    "api_key_spend_limit_exceeded",
]


def error(message: str = "no", **fields: Any) -> dict[str, Any]:
    return {"error": {"message": message, **fields}}


@pytest.mark.parametrize(
    ("status", "body"),
    [
        *((429, error(code=code)) for code in BILLING_CODES),
        (429, error(type="insufficient_quota", code="a_new_code")),
        (429, error(type="rate_limit_error", details={"error_code": "enforced_spend_limit_reached"})),
        (429, error("Request too large for gpt-5: Limit 30000, Requested 45000", code="rate_limit_exceeded")),
        (413, error(type="tokens", code="rate_limit_exceeded")),
        (429, {"error": "Your team has either used all available credits or reached its monthly spending limit."}),
        (429, error("Quota exceeded for metric: x.googleapis.com/requests, limit: 0", status="RESOURCE_EXHAUSTED")),
        (200, {"type": "response.failed", "response": error(code="insufficient_quota")}),
        (200, error(type="api_error")),
        (400, error("unknown field type: overloaded_error")),
        (500, None),
    ],
)
def test_permanent_provider_error_is_not_deferred(status: int, body: dict[str, Any] | None) -> None:
    verdict = classify_response(status, {"retry-after": "1"}, body)
    assert (verdict.defer, verdict.after) == (False, None)


@pytest.mark.parametrize(
    ("status", "headers", "body", "after", "guessed"),
    [
        (503, GROQ, None, None, False),
        (429, GROQ, None, None, False),
        (429, GROQ, error(type="tokens"), 1.8, True),
        (429, GROQ, error("Rate limit reached on requests per day (RPD)"), 60, True),
        (429, GROQ | {"x-ratelimit-remaining-requests": "0"}, None, 60, True),
        (429, GROQ | {"Retry-After": "7200"}, None, 7_200, False),
        (429, GROQ, error("Please try again in 1m2.5s. Upgrade at https://example.com/billing"), 62.5, False),
        (429, {}, error("Check your plan and billing details.", details=[{"retryDelay": "34s"}]), 34, False),
        (200, {"retry-after": "9"}, {"type": "error", "error": {"type": "overloaded_error"}}, None, False),
        (200, {}, {"type": "error", "code": "rate_limit_exceeded", "message": "Try again in 20ms."}, 0.02, False),
        (200, {}, {"response": {"instructions": "Request too large", **error(code="slow_down")}}, None, False),
        (200, {}, error(code=503, type="Service Unavailable"), None, False),
        (498, {}, error(code="capacity_exceeded"), None, False),
        (400, {}, {"__type": "ThrottlingException"}, None, False),
    ],
)
def test_temporary_provider_error_is_deferred(
    status: int, headers: dict[str, str], body: Any, after: float | None, guessed: bool
) -> None:
    verdict = classify_response(status, headers, body)
    assert (verdict.defer, verdict.after, verdict.guessed) == (True, after, guessed)


def test_a_provider_can_forbid_a_retry() -> None:
    forbidden = StatusError(429, {"x-should-retry": "false", "retry-after": "1"})
    assert providers.not_now(forbidden) is None
    assert not tenure.Retry(after=forbidden).not_now


def caused(outer: Exception, inner: Exception) -> Exception:
    outer.__cause__ = inner
    return outer


def test_classification_considers_all_chained_causes() -> None:
    assert providers.not_now(caused(StatusError(429), StatusError(429, code="insufficient_quota"))) is None
    group = ExceptionGroup("two", [StatusError(429, {"retry-after": "7"}), StatusError(529)])
    deferral = providers.not_now(caused(RuntimeError("the graph failed"), group))
    assert deferral is not None and deferral.after == 7
    circular = RuntimeError("circular")
    assert classify(caused(circular, circular)) is None


def test_permanent_error_or_app_bug_is_not_a_deferral() -> None:
    assert providers.not_now(caused(RuntimeError(), caused(tenure.Permanent(), StatusError(429)))) is None
    assert providers.not_now(ValueError("rate_limit_exceeded: a text of the application")) is None
    with pytest.raises(KeyError), providers.patient:
        try:
            raise StatusError(429)
        except StatusError:
            raise KeyError("fallback") from None


def test_deferral_can_be_pickled() -> None:
    deferral = pickle.loads(pickle.dumps(providers.not_now(StatusError(429, {"retry-after": "7"}))))  # noqa: S301
    assert deferral.after == 7
