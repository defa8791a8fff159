"""The features that sidecars of older releases lack, and the client's fallbacks for them."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import grpc.aio
from google.protobuf.message import Message

from tenure._base import errors
from tenure.v1 import budget_pb2, budget_pb2_grpc, job_pb2, job_pb2_grpc, session_pb2

__all__ = [
    "Feature",
    "call_at_level_8",
    "drop_new_fields",
    "effects_not_enabled",
    "metadata_not_changed",
    "needs_level",
    "retry_if_supported",
    "scope_not_enabled",
]

# The fields of reports that sidecars before 0.3.0 reject. A report is resent without one group at a time.
NEW_FIELDS = ({"in_doubt"}, {"nothing_done", "delay_source"})


class Feature(IntEnum):
    """A feature of the cluster. Its value is the feature level that introduced it."""

    # Sidecars before 0.3.0 state no level. Later ones accept NEW_FIELDS at every level.
    DETAILED_REPORTS = 1
    STEPS = 3
    EFFECT_NAMES = 3
    # No voter shortens a session for a resumed stream that the client has not used, whatever relay is in between.
    HARMLESS_ATTACHES = 3
    CALL_REPORTS = 4
    COST_CAUSES = 4
    PATHS = 4
    RESULT_TYPES = 4
    HAND_OVERS = 5
    LATE_OUTCOMES = 5
    JOB_SCOPE = 5
    JOURNAL = 5
    NOTICES = 5
    OUTAGES = 5
    READ_AHEAD = 5
    ELECTIONS = 6
    STALLS = 6
    DOUBTFUL_SUCCESSES = 7
    EXPIRED_TERMS = 7
    LEASE_CHECKPOINTS = 7
    STREAMED_BUDGETS = 9

    def is_in(self, message: job_pb2.Run | session_pb2.SwitchesChanged) -> bool:
        """Return whether the cluster had this feature when it sent ``message``."""
        return message.feature_level >= self


def drop_new_fields(request: Message, error: errors.TenureError) -> bool:
    """After an UNKNOWN_FIELD error, remove the first group of NEW_FIELDS that is set. Return whether there was one."""
    if error.reason != "UNKNOWN_FIELD":
        return False
    present = {field.name for field, _ in request.ListFields()}
    for group in NEW_FIELDS:
        dropped = present & group
        if dropped:
            for name in dropped:
                request.ClearField(name)
            return True
    return False


async def retry_if_supported(
    channel: grpc.aio.Channel, request: job_pb2.RetryOccurrenceRequest, timeout: float
) -> job_pb2.RetryOccurrenceResponse:
    """Call RetryOccurrence. If the sidecar lacks that method or wakes, raise Definite, as nothing has happened."""
    try:
        return await job_pb2_grpc.JobServiceStub(channel).RetryOccurrence(request, timeout=timeout)
    except grpc.aio.AioRpcError as error:
        if request.wake and _is_too_old(error):
            raise needs_level(9, "wake=True") from None
        if error.code() is not grpc.StatusCode.UNIMPLEMENTED:
            raise
        message = "this sidecar is too old to retry an occurrence: upgrade the cluster"
        raise errors.Definite(message, reason="OCCURRENCE_NOT_RETRYABLE", facts={"cause": "feature_level"}) from None


async def call_at_level_8(channel: grpc.aio.Channel, request: Any, what: str, timeout: float) -> Any:
    """Send a request of JobService that has a field of release 0.8.0. Raise Definite if the sidecar is older."""
    method = getattr(job_pb2_grpc.JobServiceStub(channel), type(request).__name__.removesuffix("Request"))
    try:
        # A sidecar of 0.1.0 would ignore the field. It has no budgets, so it fails this cheap read.
        probe = budget_pb2.ListBudgetsRequest(tenant=request.tenant, name="any")
        await budget_pb2_grpc.BudgetServiceStub(channel).ListBudgets(probe, timeout=timeout)
        return await method(request, timeout=timeout)
    except grpc.aio.AioRpcError as error:
        if _is_too_old(error):
            raise needs_level(8, what) from None
        raise


def _is_too_old(error: grpc.aio.AioRpcError) -> bool:
    return errors.from_rpc_error(error, error.trailing_metadata()).reason in ("UNIMPLEMENTED", "UNKNOWN_FIELD")


def needs_level(level: int, what: str) -> errors.Definite:
    message = f"nothing was done, because {what} needs feature level {level} (release 0.{level}.0)"
    return errors.Definite(f"{message}. Upgrade all sidecars", reason="NOT_ENABLED_YET")


def effects_not_enabled(name: str) -> errors.Definite:
    # Another attempt may succeed: a new cluster also reaches its level only once all its voters are connected.
    message = (
        f"effect {name!r} was not called, because tenure.effect needs feature level 4 (release 0.4.0). "
        "`tenure cluster upgrade` shows how to finish the upgrade. Then retry the occurrence"
    )
    return errors.Definite(message, reason="NOT_ENABLED_YET")


def scope_not_enabled(name: str) -> errors.Definite:
    message = (
        f"effect {name!r} was not called, because scope='job' needs feature level 5 (release 0.5.0). "
        "`tenure cluster upgrade` shows how to finish the upgrade. Then retry the occurrence"
    )
    return errors.Definite(message, reason="NOT_ENABLED_YET")


def metadata_not_changed() -> errors.Definite:
    return errors.Definite("metadata cannot be changed before all sidecars have version 0.2.0", reason="LEVEL")
