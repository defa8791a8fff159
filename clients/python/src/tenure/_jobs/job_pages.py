"""Reads the definitions of a tenant's jobs, one page at a time."""

from __future__ import annotations

from tenure._session.connection.connection import Connection
from tenure._session.connection.unary import call_unary
from tenure.v1 import job_pb2, job_pb2_grpc


async def fetch_jobs(
    connection: Connection, prefix: str, page_size: int, page_token: str, timeout: float, *, retry: bool = True
) -> job_pb2.ListJobsResponse:
    """Return one page of the jobs whose names start with ``prefix``."""
    request = job_pb2.ListJobsRequest(
        tenant=connection.options.tenant, prefix=prefix, page_size=page_size, page_token=page_token
    )
    page: job_pb2.ListJobsResponse = await call_unary(
        connection, job_pb2_grpc.JobServiceStub, request, timeout, retry=retry
    )
    return page
