"""Lists the effects that may or may not have happened. See `Client.effects_in_doubt`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from fnmatch import fnmatchcase

from tenure._session.connection.connection import Connection
from tenure._session.connection.unary import iterate_pages
from tenure.v1 import dedup_pb2, dedup_pb2_grpc

PAGE_SIZE = 1_000


@dataclass(frozen=True, slots=True)
class EffectInDoubt:
    """An effect that may or may not have happened.

    ``name`` is the effect's name. ``detail`` is its ``key=``, or else a summary of its arguments. For a function under
    `idempotent`, only ``key``, ``attempt`` and ``error`` are set.

    ``stands_for`` is set if the effect has not started, because its attempt left the recorded path. It is the key of
    the earlier effect that this one may repeat, and ``error`` shows both calls.
    """

    key: str
    attempt: int
    job: str
    due: datetime | None
    name: str
    detail: str
    error: str
    stands_for: str = ""


async def list_records(
    connection: Connection, request: dedup_pb2.ListRecordsRequest, timeout: float
) -> list[dedup_pb2.Record]:
    """Return the records of all pages."""
    request.page_size = PAGE_SIZE
    pages = iterate_pages(connection, dedup_pb2_grpc.DedupServiceStub, request, timeout)
    return [record async for page in pages for record in page.records]


async def list_doubts(connection: Connection, tenant: str, job: str | None, timeout: float) -> list[EffectInDoubt]:
    request = dedup_pb2.ListRecordsRequest(tenant=tenant, state=dedup_pb2.RECORD_STATE_UNKNOWN)
    records = await list_records(connection, request, timeout)
    return [_effect(each) for each in records if _belongs_to(each, job)]


def _belongs_to(record: dedup_pb2.Record, job: str | None) -> bool:
    """Return whether a record matches a job's name or pattern. None matches every record."""
    if job is None or job == record.job:
        return True
    return bool(record.job) and fnmatchcase(record.job, job)


def _effect(record: dedup_pb2.Record) -> EffectInDoubt:
    due = datetime.fromtimestamp(record.due_wall_ms / 1000, UTC) if record.job else None
    return EffectInDoubt(
        key=record.key,
        attempt=record.attempt,
        job=record.job,
        due=due,
        name=record.name,
        detail=record.detail,
        error=record.error,
        stands_for=record.placement.stands_for,
    )
