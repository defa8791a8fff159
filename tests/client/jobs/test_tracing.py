"""A handler runs inside of a span, if the program uses OpenTelemetry."""

from __future__ import annotations

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import tenure
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from tenure import testing
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from sidecar.core.kernel.levels import LEVEL
from tests.client.sidecar_helpers import MANUAL, until_ended, until_served, working
from tests.support.sidecars import Process, one
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def exporter() -> InMemorySpanExporter:
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    return exporter


def test_handler_spans_are_children_of_run_span(exporter: InMemorySpanExporter) -> None:
    def report(run: tenure.Run) -> None:
        with trace.get_tracer("mine").start_as_current_span("inside"):
            if run.payload == b"later":
                raise tenure.Retry("not yet")

    with trace.get_tracer("mine").start_as_current_span("whoever works"):
        testing.run(report)
        testing.run(report, payload=b"later")
    inside, run, inside_later, later, _ = exporter.get_finished_spans()
    assert (run.name, inside.name) == ("run test", "inside")
    assert run.parent is None and inside.parent is not None and inside.parent.span_id == run.context.span_id
    assert inside_later.parent is not None and inside_later.parent.span_id == later.context.span_id
    assert run.attributes is not None and later.attributes is not None
    assert (run.attributes["tenure.outcome"], later.attributes["tenure.outcome"]) == ("succeeded", "retry")
    assert run.attributes["tenure.attempt"] == 1 and run.attributes["tenure.job"] == "test"
    exporter.clear()


@pytest.mark.parametrize(
    ("error", "outcome", "is_ok"),
    [
        (ExceptionGroup("all", [tenure.NotNow(), tenure.NotNow()]), "deferred", True),
        (ExceptionGroup("some", [tenure.NotNow(), OSError()]), "failed", False),
        (tenure.Retry(), "retry", False),
        (SystemExit(0), "succeeded", True),
        (SystemExit(1), "failed", False),
    ],
)
def test_only_failure_marks_span_as_error(
    exporter: InMemorySpanExporter, error: BaseException, outcome: str, is_ok: bool
) -> None:
    def report(run: tenure.Run) -> None:
        raise error

    exporter.clear()
    testing.run(report)
    (span,) = exporter.get_finished_spans()
    exporter.clear()
    assert span.attributes is not None and (span.attributes["tenure.outcome"], span.status.is_ok) == (outcome, is_ok)


async def test_async_handler_runs_inside_the_span(exporter: InMemorySpanExporter) -> None:
    async def digest(run: tenure.Run) -> None:
        trace.get_current_span().set_attribute("mine", run.attempt)

    await testing.run(digest)
    (run,) = exporter.get_finished_spans()
    assert run.attributes is not None and run.attributes["mine"] == 1


def test_opentelemetry_is_not_imported_when_unused() -> None:
    code = "import sys; from tenure import testing; testing.run(lambda run: None); print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "tenure._jobs.tracing" in done.stdout and "opentelemetry" not in done.stdout


async def test_triggered_run_span_is_child_of_trigger_span(exporter: InMemorySpanExporter, folder: Path) -> None:
    exporter.clear()
    node = one(folder)
    try:
        node.start()
        await node.ready()
        await uses_all(node)
        async with tenure.connect(f"unix:{node.socket}") as client:
            client.job("report", **MANUAL)(lambda run: None)
            async with working(client):
                await until_served(client, "report")
                with trace.get_tracer("mine").start_as_current_span("order"):
                    await client.trigger_job("report")
                await until_ended(client, "report", state="succeeded")
    finally:
        node.kill()
    order, run = sorted(exporter.get_finished_spans(), key=lambda span: span.name)
    assert (order.name, run.name) == ("order", "run report")
    assert run.parent is not None and run.parent.span_id == order.context.span_id
    assert run.context.trace_id == order.context.trace_id


async def uses_all(node: Process) -> None:
    """The features of this release, which the leader sees to right after the start."""

    async def level() -> bool:
        async with node.channel() as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            return (await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=10)).feature_level.level == LEVEL

    await eventually(level)


def test_steps_and_effects_are_spans_without_arguments(exporter: InMemorySpanExporter) -> None:
    @tenure.step
    def draft(topic: str) -> str:
        trace.get_tracer("mine").start_span("model").end()
        return "classified"

    @tenure.effect(key="to")
    def send(to: str) -> None:
        raise tenure.NotDone("mailbox full")

    def report(run: tenure.SyncRun) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(draft, "classified").result()
        if run.attempt == 1:
            send("classified")

    exporter.clear()
    testing.run(report, attempts=2)
    model, step, effect, run, reused, later = spans = exporter.get_finished_spans()
    assert [each.name for each in (step, effect, reused)] == ["step draft", "effect send", "step draft"]
    assert [each.parent for each in (model, step, effect, reused)] == [each.context for each in (step, run, run, later)]
    assert [each.attributes["tenure.outcome"] for each in (step, effect, reused)] == ["done", "failed", "reused"]
    assert step.status.is_ok and effect.status.description == "NotDone: mailbox full"
    assert effect.events[0].attributes["exception.type"] == "NotDone"
    assert "classified" not in str([dict(each.attributes) for each in spans])


def test_error_in_a_span_omits_the_key_of_a_call(exporter: InMemorySpanExporter) -> None:
    key = f"report-1700000000000-{'0' * 24}-login-5ec2e7"

    @tenure.step
    def login() -> None:
        raise ValueError(f"{key} is in doubt")

    exporter.clear()
    testing.run(lambda run: login())
    step, run = exporter.get_finished_spans()
    for span in (step, run):
        assert "-*** is in doubt" in span.status.description and "5ec2e7" not in span.to_json()
