"""The monitoring endpoints: ``/metrics`` for Prometheus, and the ``/healthz`` and ``/readyz`` probes as JSON.

Liveness and readiness differ on purpose. A node without a quorum is not ready, but restarting it would not help.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import h11

from sidecar.observability.metrics import Metrics
from sidecar.web.http import HttpServer, Response, path_of, text_response


@dataclass(frozen=True)
class Health:
    """The result of a probe. An empty ``reason`` means success. ``facts`` are added to the JSON response."""

    reason: str
    facts: dict[str, object]


class MetricsSource(Protocol):
    async def render_async(self) -> bytes: ...


class HealthServer(HttpServer):
    def __init__(self, metrics: MetricsSource, live: Callable[[], Health], ready: Callable[[], Health]) -> None:
        super().__init__()
        self._metrics = metrics
        self._scrape: asyncio.Task[bytes] | None = None
        self.paths: dict[str, Callable[[], Health] | None] = {"/metrics": None, "/healthz": live, "/readyz": ready}

    async def handle(self, request: h11.Request, body: bytes, client: str) -> Response:
        path = path_of(request)
        if path not in self.paths:
            return text_response(404, f"not found; the available paths are {', '.join(self.paths)}")
        if request.method not in (b"GET", b"HEAD"):
            return text_response(405, "only GET and HEAD are allowed")
        probe = self.paths[path]
        if probe is None:  # /metrics
            # Concurrent callers share one scrape, which reads every job. One that leaves must not cancel it.
            if self._scrape is None or self._scrape.done():
                self._scrape = asyncio.create_task(self._metrics.render_async())
            return Response(200, Metrics.CONTENT_TYPE, await asyncio.shield(self._scrape))
        health = probe()
        report = {"status": "failing" if health.reason else "ok", "reason": health.reason, **health.facts}
        return Response(503 if health.reason else 200, "application/json", json.dumps(report).encode() + b"\n")
