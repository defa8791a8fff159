"""``ApiError`` and its wire format. The table of errors is in errors.py.

This module is separate so that relays can import it without loading the state machine.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import grpc
from google.protobuf import any_pb2
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status
from tenure.v1 import error_pb2

DOMAIN = "tenure"
DETAILS_KEY = "grpc-status-details-bin"
# The size limit of one fact (a key-value detail of an error). Facts are sent in the trailing metadata, which gRPC
# limits to 8 KiB by default.
FACT_BYTES_MAX = 128
FACTS_MAX = 10
MESSAGE_BYTES_MAX = 512
# Like the status UNAVAILABLE, these reasons depend on the node, the moment or the credentials of one try.
ABOUT_ONE_TRY = (
    "DEADLINE_REQUIRED", "FIELD_INVALID", "NOT_ALLOWED", "NOT_ENABLED_YET", "REQUESTS_FULL", "REQUEST_FORGOTTEN",
    "REQUEST_ID_REUSED", "TENANT_NOT_FOUND", "TOKEN_INVALID", "TOO_LARGE", "UNKNOWN_FIELD", "VALUE_OUT_OF_RANGE",
)  # fmt: skip


class ErrorRow(NamedTuple):
    """One row of the error table. ``retry_delay_ms`` is the default for errors that specify no delay."""

    code: grpc.StatusCode
    definite: bool
    retry_delay_ms: int
    meaning: str  # for docs/reference/errors.md: what it means and what to do


class ApiError(Exception):
    """An error for the caller, sent as the status of a call or as the result of a stream operation."""

    def __init__(
        self, reason: str, row: ErrorRow, message: str, facts: Mapping[str, str] | None = None, retry_delay_ms: int = 0
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.row = row
        self.message = shorten(message, MESSAGE_BYTES_MAX)
        self.facts = {name: shorten(value, FACT_BYTES_MAX) for name, value in list((facts or {}).items())[:FACTS_MAX]}
        self.retry_delay_ms = retry_delay_ms or row.retry_delay_ms

    @property
    def code(self) -> grpc.StatusCode:
        return self.row.code

    def detail(self) -> error_pb2.ErrorDetail:
        return error_pb2.ErrorDetail(
            reason=self.reason,
            outcome=error_pb2.OUTCOME_DEFINITE if self.row.definite else error_pb2.OUTCOME_INDEFINITE,
            retry_delay_ms=self.retry_delay_ms,
            facts=self.facts,
        )

    def on_stream(self) -> error_pb2.OperationError:
        """Return the error as the result of a stream operation."""
        return error_pb2.OperationError(code=number_of(self.code), message=self.message, detail=self.detail())

    def trailing_metadata(self) -> tuple[tuple[str, bytes], ...]:
        """Encode the error as ``grpc-status-details-bin``: a Status with ErrorInfo, RetryInfo and ErrorDetail."""
        outcome = "definite" if self.row.definite else "indefinite"
        info = ErrorInfo(reason=self.reason, domain=DOMAIN, metadata={**self.facts, "outcome": outcome})
        details = [_pack(info)]
        if self.retry_delay_ms:
            retry = RetryInfo()
            retry.retry_delay.FromMilliseconds(self.retry_delay_ms)
            details.append(_pack(retry))
        details.append(_pack(self.detail()))
        status = Status(code=number_of(self.code), message=self.message, details=details)
        return ((DETAILS_KEY, status.SerializeToString()),)


def number_of(code: grpc.StatusCode) -> int:
    """Return the google.rpc.Code number of a status."""
    return int(code.value[0])


def shorten(text: str, bytes_max: int) -> str:
    """Truncate ``text`` to at most ``bytes_max`` UTF-8 bytes. Truncated text ends with an ellipsis."""
    encoded = text.encode("utf-8", "replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return encoded[: bytes_max - 3].decode("utf-8", "ignore") + "\u2026"


def _pack(message: ErrorInfo | RetryInfo | error_pb2.ErrorDetail) -> any_pb2.Any:
    packed = any_pb2.Any()
    packed.Pack(message)
    return packed
