"""A short form of the call that returns the overview."""

from __future__ import annotations

from typing import Any

from tenure.v1 import overview_pb2, overview_pb2_grpc

from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster, Sidecar


async def overview(cluster: Cluster, sidecar: Sidecar | None = None, **fields: Any) -> overview_pb2.GetOverviewResponse:
    stub = overview_pb2_grpc.OverviewServiceStub(cluster.stubs(sidecar).channel)
    return await stub.GetOverview(overview_pb2.GetOverviewRequest(**fields), timeout=DEADLINE_S)
