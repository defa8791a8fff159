"""Decoding gRPC errors into exceptions."""

from __future__ import annotations

import grpc
import grpc.aio
import pytest
import tenure
from tenure._base import errors
from tenure.v1 import error_pb2

from tests.client.double import refusal


def rpc_error(error: error_pb2.OperationError, *, details: bytes | None = None) -> grpc.aio.AioRpcError:
    status = error_pb2.RichStatus(code=error.code, message=error.message)
    status.details.add().Pack(error_pb2.OperationError(message="another detail"))
    status.details.add().Pack(error.detail)
    code = next(code for code in grpc.StatusCode if code.value[0] == error.code)
    packed = status.SerializeToString() if details is None else details
    trailing = grpc.aio.Metadata((errors.DETAILS_KEY, packed), ("x", "y"))
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), trailing, details=error.message)


def decode(error: grpc.aio.AioRpcError, *, read_only: bool = False) -> tenure.TenureError:
    return errors.from_rpc_error(error, error.trailing_metadata(), read_only=read_only)


def test_rich_errors_are_decoded() -> None:
    held = refusal(grpc.StatusCode.ALREADY_EXISTS, "LEASE_HELD", retry_delay_ms=250, holder="s7", token="41")
    error = decode(rpc_error(held))
    assert isinstance(error, tenure.LeaseHeld)
    assert (error.holder, error.token, error.retry_delay, error.reason) == ("s7", 41, 0.25, "LEASE_HELD")
    assert str(error) == "lease_held (LEASE_HELD)"


@pytest.mark.parametrize(
    ("code", "reason", "kind"),
    [
        (grpc.StatusCode.FAILED_PRECONDITION, "TOKEN_STALE", tenure.StaleToken),
        (grpc.StatusCode.FAILED_PRECONDITION, "FENCE_STALE", tenure.StaleToken),
        (grpc.StatusCode.FAILED_PRECONDITION, "ATTEMPT_STALE", tenure.AttemptStale),
        (grpc.StatusCode.FAILED_PRECONDITION, "RECORD_MISMATCH", tenure.RecordMismatch),
        (grpc.StatusCode.FAILED_PRECONDITION, "SOMETHING_NEW", tenure.Definite),
        (grpc.StatusCode.NOT_FOUND, "SESSION_NOT_FOUND", tenure.SessionLost),
        (grpc.StatusCode.NOT_FOUND, "RECORD_NOT_FOUND", tenure.NotFound),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED", tenure.Overloaded),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, "RECORDS_FULL", tenure.LimitReached),
        (grpc.StatusCode.UNAVAILABLE, "NO_LEADER", tenure.Unavailable),
        (grpc.StatusCode.OUT_OF_RANGE, "REVISION_COMPACTED", tenure.Compacted),
        (grpc.StatusCode.INVALID_ARGUMENT, "NAME_INVALID", tenure.InvalidArgument),
    ],
)
def test_each_rejection_has_its_exception_type(
    code: grpc.StatusCode, reason: str, kind: type[tenure.TenureError]
) -> None:
    error = decode(rpc_error(refusal(code, reason)))
    assert type(error) is kind
    assert isinstance(error, tenure.Definite)
    assert not isinstance(error, tenure.Indefinite)


def test_unknown_outcome_is_indefinite_for_any_status_code() -> None:
    for code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL, grpc.StatusCode.DEADLINE_EXCEEDED):
        error = decode(rpc_error(refusal(code, "OUTCOME_UNKNOWN", definite=False)))
        assert isinstance(error, tenure.Indefinite)
        assert not isinstance(error, tenure.Definite)


def test_error_without_details_is_indefinite_only_for_writes() -> None:
    plain = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), details="down")
    assert isinstance(decode(plain), tenure.Indefinite)
    assert isinstance(decode(plain, read_only=True), tenure.Unavailable)


def test_invalid_details_fall_back_to_status_code() -> None:
    held = refusal(grpc.StatusCode.UNAVAILABLE, "X")
    assert isinstance(decode(rpc_error(held, details=b"\xff\xff\xff"), read_only=True), tenure.Unavailable)


def test_errors_expose_field_and_first_revision() -> None:
    assert tenure.InvalidArgument("m", facts={"field": "ttl_ms"}).field == "ttl_ms"
    assert tenure.Compacted("m", facts={"first_revision": "17"}).first_revision == 17
    assert tenure.Compacted("m", facts={"first_revision": "x"}).first_revision == 0


def test_call_cancelled_by_a_stopping_sidecar_can_fail_over() -> None:
    cancelled = grpc.StatusCode.CANCELLED.value[0]
    assert type(errors.from_detail(cancelled, "", None, read_only=True)) is tenure.Unavailable
    assert type(errors.from_detail(cancelled, "", None)) is tenure.Indefinite
