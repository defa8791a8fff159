"""The spans of sidecars and agents, seen by a receiver of OTLP: none is without its parent."""

from __future__ import annotations

import asyncio
import gzip
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import tenure
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Status
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio

from tests.client.jobs.test_tracing import uses_all
from tests.client.sidecar_helpers import MANUAL, until_ended, until_served, working
from tests.support.sidecars import one
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


class Receiver(ThreadingHTTPServer):
    def __init__(self) -> None:
        self.spans: dict[bytes, Any] = {}
        self.resources: list[dict[str, str]] = []
        self.requests: set[tuple[str, str | None]] = set()  # the path and the header x-key
        super().__init__(("127.0.0.1", 0), Answer)
        self.base = f"http://127.0.0.1:{self.server_port}"
        self.endpoint = f"{self.base}/v1/traces"


class Answer(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers.get("Content-Encoding") == "gzip":
            body = gzip.decompress(body)
        self.server.requests.add((self.path, self.headers["x-key"]))
        for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
            self.server.resources.append(attributes(resource.resource))
            self.server.spans |= {span.span_id: span for scope in resource.scope_spans for span in scope.spans}
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Nothing to say."""


def attributes(message: Any) -> dict[str, str]:
    return {each.key: each.value.string_value for each in message.attributes}


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


async def test_every_span_has_its_parent(receiver: Receiver, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "100")
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(endpoint=receiver.endpoint)))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    node = one(tmp_path, otlp_endpoint=receiver.endpoint)
    attempts: list[int] = []

    def report(run: tenure.Run) -> None:
        attempts.append(run.attempt)
        with trace.get_tracer("mine").start_as_current_span("inside"):
            if run.attempt == 1:
                raise OSError("once")

    try:
        node.start()
        await node.ready()
        await uses_all(node)
        async with tenure.connect(f"unix:{node.socket}") as client:
            client.job("report", **{**MANUAL, "retry_initial": 0})(report)
            async with working(client):
                await until_served(client, "report")
                with trace.get_tracer("mine").start_as_current_span("order"):
                    await client.trigger_job("report")
                await until_ended(client, "report", state="succeeded")
        wanted = ["attempt report"] * 2 + ["due report"] + ["inside"] * 2 + ["order"] + ["run report"] * 2
        await eventually(lambda: sorted(span.name for span in receiver.spans.values()) == wanted)
    finally:
        node.kill()
    spans = receiver.spans
    parents = {
        (span.name, spans[span.parent_span_id].name if span.parent_span_id else "") for span in list(spans.values())
    }
    assert parents == {
        ("order", ""),
        ("due report", "order"),
        ("attempt report", "due report"),
        ("run report", "attempt report"),
        ("inside", "run report"),
    }
    assert len({span.trace_id for span in spans.values()}) == 1


@asynccontextmanager
async def serving(folder: Path, endpoint: str | None, **variables: str) -> AsyncIterator[tenure.Client]:
    """Yield a client of a sidecar with these variables. At the end, stop the sidecar, which flushes its spans."""
    node = one(folder, otlp_endpoint=endpoint)
    try:
        with pytest.MonkeyPatch.context() as patch:
            for name in [name for name in os.environ if name.startswith("OTEL_")]:
                patch.delenv(name)
            for name, value in variables.items():
                patch.setenv(f"OTEL_{name}", value)
            node.start()
        await node.ready()
        await uses_all(node)
        async with tenure.connect(node.address) as client:
            yield client
        node.terminate()
        assert await node.ended() == 0
    finally:
        node.kill()


async def run_each(client: tenure.Client, handler: Any, count: int = 1) -> None:
    """Trigger one occurrence of each of ``count`` jobs, and wait until all have succeeded."""
    jobs = [f"report-{number}" for number in range(count)]
    for job in jobs:
        client.job(job, **{**MANUAL, "retry_initial": 0})(handler)
    async with working(client):
        for job in jobs:
            await until_served(client, job)
            await client.trigger_job(job)
        for job in jobs:
            await until_ended(client, job, state="succeeded")


def record_agent(monkeypatch: Any, ratio: float = 1) -> InMemorySpanExporter:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(ParentBasedTraceIdRatio(ratio), shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer", provider.get_tracer)
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    return exporter


async def test_failure_span_is_error_and_deferral_span_is_not(
    receiver: Receiver, tmp_path: Path, monkeypatch: Any
) -> None:
    agent = record_agent(monkeypatch)
    raised = [OSError("private"), tenure.NotNow("private", after=0.01)]

    def report(run: tenure.Run) -> None:
        if raised:
            raise raised.pop()

    variables = {
        "SERVICE_NAME": "scheduler",
        "RESOURCE_ATTRIBUTES": "region=north,service.instance.id=pod-1",
        "EXPORTER_OTLP_HEADERS": "x-key=sesame",
        "EXPORTER_OTLP_ENDPOINT": f"{receiver.base}/overridden",
    }
    async with serving(tmp_path, receiver.base, **variables) as client:
        await run_each(client, report)
    of_agent = agent.get_finished_spans()
    of_sidecar = receiver.spans.values()
    assert [(span.attributes["tenure.outcome"], span.status.is_ok, len(span.events)) for span in of_agent] == [
        ("deferred", True, 0), ("failed", False, 1), ("succeeded", True, 0),
    ]  # fmt: skip
    assert sorted((span.name, attributes(span)["tenure.outcome"], span.status.code) for span in of_sidecar) == [
        ("attempt report-0", "deferred", Status.STATUS_CODE_UNSET),
        ("attempt report-0", "failed", Status.STATUS_CODE_ERROR),
        ("attempt report-0", "succeeded", Status.STATUS_CODE_UNSET),
        ("due report-0", "succeeded", Status.STATUS_CODE_UNSET),
    ]  # fmt: skip
    assert "private" not in str(receiver.spans)
    assert receiver.requests == {("/v1/traces", "sesame")}
    wanted = {"service.name": "scheduler", "region": "north", "service.instance.id": "pod-1"}
    assert all(wanted.items() <= resource.items() for resource in receiver.resources)


async def test_an_attempt_whose_worker_stops_is_not_an_error(receiver: Receiver, tmp_path: Path) -> None:
    started = asyncio.Event()

    async def report(run: tenure.Run) -> None:
        if not started.is_set():
            started.set()
            await asyncio.Event().wait()

    async with serving(tmp_path, receiver.base) as client:
        client.job("report", **{**MANUAL, "retry_initial": 0})(report)
        async with working(client, finish_timeout=0):
            await until_served(client, "report")
            await client.trigger_job("report")
            await eventually(started.is_set)
        async with working(client):
            await until_ended(client, "report", state="succeeded")
    assert {(attributes(span)["tenure.outcome"], span.status.code) for span in receiver.spans.values()} == {
        ("stopped", Status.STATUS_CODE_UNSET),
        ("succeeded", Status.STATUS_CODE_UNSET),
    }


@pytest.mark.parametrize(("sidecar_ratio", "agent_ratio"), [(1, 0.5), (0.5, 1)])
async def test_agent_and_sidecar_sampling_ratios_both_apply(
    receiver: Receiver, tmp_path: Path, monkeypatch: Any, sidecar_ratio: float, agent_ratio: float
) -> None:
    agent = record_agent(monkeypatch, agent_ratio)
    traces: set[int] = set()
    variables = {"TRACES_SAMPLER": "parentbased_traceidratio", "TRACES_SAMPLER_ARG": str(sidecar_ratio)}
    async with serving(tmp_path, "env", EXPORTER_OTLP_ENDPOINT=f"{receiver.base}/otlp", **variables) as client:
        await run_each(client, lambda run: traces.add(int(run.traceparent.split("-")[1], 16)), 24)

    def selected(ratio: float) -> set[int]:
        return {each for each in traces if ParentBasedTraceIdRatio(ratio).should_sample(None, each, "").decision.value}

    assert {int.from_bytes(span.trace_id) for span in receiver.spans.values()} == selected(sidecar_ratio)
    assert {span.context.trace_id for span in agent.get_finished_spans()} == selected(0.5)
    assert all(span.parent.span_id.to_bytes(8) in receiver.spans for span in agent.get_finished_spans())
    assert receiver.requests == {("/otlp/v1/traces", None)}
    assert {resource["service.name"] for resource in receiver.resources} == {"tenure-sidecar"}


async def test_trigger_sampling_decision_takes_precedence(receiver: Receiver, tmp_path: Path, monkeypatch: Any) -> None:
    agent = record_agent(monkeypatch, 0)
    variables = {"TRACES_SAMPLER": "parentbased_always_off", "EXPORTER_OTLP_TRACES_ENDPOINT": f"{receiver.base}/exact"}
    async with serving(tmp_path, "env", **variables) as client:
        caller = trace.SpanContext(7, 8, is_remote=True, trace_flags=trace.TraceFlags(1))
        with trace.use_span(trace.NonRecordingSpan(caller)):
            await run_each(client, lambda run: None)
    assert [span.context.trace_id for span in agent.get_finished_spans()] == [7]
    assert [int.from_bytes(span.trace_id) for span in receiver.spans.values()] == [7, 7]
    assert receiver.requests == {("/exact", None)}


@pytest.mark.parametrize(
    ("endpoint", "variables", "agent_spans"),
    [
        ("env", {"SDK_DISABLED": "true"}, 1),
        ("env", {"SPAN_ATTRIBUTE_COUNT_LIMIT": "many"}, 1),
        ("env", {"TRACES_SAMPLER": "always_off"}, 0),
        (None, {"TRACES_EXPORTER": "otlp", "EXPORTER_OTLP_PROTOCOL": "grpc"}, 1),
    ],
)
async def test_jobs_run_while_traces_are_off(
    receiver: Receiver, tmp_path: Path, monkeypatch: Any, endpoint: str | None, variables: Any, agent_spans: int
) -> None:
    agent = record_agent(monkeypatch)
    async with serving(tmp_path, endpoint, EXPORTER_OTLP_ENDPOINT=receiver.base, **variables) as client:
        await run_each(client, lambda run: None)
    assert not receiver.requests
    assert [span.parent for span in agent.get_finished_spans()] == [None] * agent_spans


async def test_grpc_otlp_endpoint_is_rejected(receiver: Receiver, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", receiver.base)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
    node = one(tmp_path, otlp_endpoint="env")
    try:
        node.start()
        assert await node.ended() == 2 and "OTLP over HTTP" in node.log.read_text()
    finally:
        node.kill()


def test_opentelemetry_is_not_imported_when_disabled() -> None:
    code = "import sys, sidecar.server.process; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "sidecar.observability.traces" in done.stdout and "opentelemetry" not in done.stdout
