"""The table of errors: complete, unambiguous, documented, and readable with nothing but protobuf."""

from __future__ import annotations

import re
from pathlib import Path

import grpc
import pytest
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from hypothesis import given
from hypothesis import strategies as st
from tenure.v1 import error_pb2

from scripts.docs.tables import render_errors
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.proposer import Failed, Failure
from sidecar.services.calls import errors
from sidecar.services.calls.rejection import MESSAGE_BYTES_MAX, number_of

ROOT = Path(__file__).resolve().parents[3]


def test_every_rejection_reason_appears_once_in_error_table() -> None:
    assert set(errors.REASONS) == set(Reason)
    assert set(errors.FAILURES) == set(Failure)
    assert set(errors.PROBLEMS) == set(errors.Problem)
    names = [name for name, _ in errors.table()]
    assert len(names) == len(set(names)) == len(Reason) + len(Failure) + len(errors.Problem)


def test_status_code_distinguishes_definite_from_indefinite() -> None:
    indefinite = {grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.INTERNAL}
    for name, row in errors.table():
        assert (row.code in indefinite) is not row.definite, name
        assert row.meaning, name


def test_status_code_shows_retryability_without_error_details() -> None:
    """For clients that cannot get at the details."""
    _, _, listed = (ROOT / "docs/reference/protocol.md").read_text().partition("Give up after ")
    final = set(re.findall(r"`([A-Z_]+)`", listed.partition(". After any other")[0]))
    of_operators = {"LEADERSHIP_NOT_TRANSFERRED", "SNAPSHOT_FAILED", "TOKEN_EXISTS"}
    for name, row in errors.table():
        later = not row.definite or row.retry_delay_ms > 0
        assert (row.code.name in final) is not later or name in {"SWITCHED_OFF", *of_operators}, name


def test_error_reference_matches_error_table() -> None:
    assert (ROOT / "docs/reference/errors.md").read_text() == render_errors(), "run 'make reference'"


@given(st.sampled_from(Failure), st.booleans())
def test_possibly_applied_failure_is_indefinite(failure: Failure, definite: bool) -> None:
    if failure is Failure.OUTCOME_UNKNOWN:
        definite = False
    error = errors.error_from_failure(Failed(failure=failure, definite=definite, message="m", retry_delay_ms=7))
    assert error.row.definite is definite
    assert error.detail().outcome == (error_pb2.OUTCOME_DEFINITE if definite else error_pb2.OUTCOME_INDEFINITE)
    if not definite:
        assert (error.code, error.reason) == (grpc.StatusCode.DEADLINE_EXCEEDED, "OUTCOME_UNKNOWN")
        assert error.facts["cause"] == failure.name


def test_not_enabled_feature_is_rejected_permanently() -> None:
    """A client of a newer version must not take it for a passing fault."""
    message = "n2 runs 0.9.0"
    error = errors.error_from_outcome(Failed(failure=Failure.NOT_ENABLED, definite=True, message=message))
    assert (error.reason, error.code, error.row.definite) == (
        "NOT_ENABLED_YET",
        grpc.StatusCode.FAILED_PRECONDITION,
        True,
    )
    assert (error.message, error.retry_delay_ms) == (message, 0)


@pytest.mark.gate
@given(
    st.sampled_from(Reason),
    st.text(max_size=5_000),
    st.lists(st.tuples(st.text("abc_", min_size=1, max_size=9), st.text(max_size=600)), max_size=40),
    st.integers(0, 10_000_000),
)
def test_rejection_fits_in_trailing_metadata(
    reason: Reason, message: str, facts: list[tuple[str, str]], retry_delay_ms: int
) -> None:
    refusal = Rejected(reason=reason, message=message, facts=tuple(facts), retry_delay_ms=retry_delay_ms)
    error = errors.error_from_rejection(refusal)
    ((key, packed),) = error.trailing_metadata()
    assert key == "grpc-status-details-bin"
    # Base64 in a header, beside the message percent-encoded: together within the 8 KiB that gRPC allows.
    assert len(packed) * 4 / 3 + 3 * MESSAGE_BYTES_MAX < 8 * 1024
    status = error_pb2.RichStatus.FromString(packed)
    assert status.code == number_of(error.code)
    info = ErrorInfo()
    retry = RetryInfo()
    detail = error_pb2.ErrorDetail()
    assert status.details[0].Unpack(info)
    assert status.details[-1].Unpack(detail)
    assert (info.reason, info.domain) == (reason.name, "tenure")
    assert info.metadata["outcome"] == "definite"
    assert detail == error.detail() == error.on_stream().detail
    if error.retry_delay_ms:
        assert status.details[1].Unpack(retry)
        assert retry.retry_delay.ToMilliseconds() == detail.retry_delay_ms == error.retry_delay_ms


@given(st.text(), st.integers(8, 64))
def test_texts_are_shortened_by_bytes(text: str, bytes_max: int) -> None:
    short = errors.shorten(text, bytes_max)
    assert len(short.encode()) <= bytes_max
    if len(text.encode("utf-8", "replace")) <= bytes_max:
        assert short == text.encode("utf-8", "replace").decode()
