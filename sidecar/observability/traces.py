"""Export of trace spans over OTLP. Requires the ``otel`` extra, which is imported only if tracing is configured."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

FLUSH_TIMEOUT_S = 5.0
_NS_PER_MS = 1_000_000


def is_disabled() -> bool:
    """Return whether a standard OpenTelemetry variable turns the export of traces off."""
    disabled = os.environ.get("OTEL_SDK_DISABLED", "")
    exporter = os.environ.get("OTEL_TRACES_EXPORTER", "")
    return disabled.strip().lower() == "true" or exporter.strip().lower() == "none"


class Spans:
    """Queues spans and exports them from a background thread, so an unreachable collector never blocks the sidecar.

    The SDK's provider creates the spans, so the standard ``OTEL_*`` variables apply. Only the ids are Tenure's own.
    """

    def __init__(self, endpoint: str | None, defaults: Mapping[str, str], version: str) -> None:
        """Start the exporter. Raise an exception of the SDK if it rejects one of its variables.

        Without ``endpoint``, the SDK reads its endpoint variables. ``defaults`` holds resource attributes, which the
        environment can override.
        """
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
        from opentelemetry.sdk.trace.id_generator import IdGenerator

        class PresetIds(IdGenerator):
            """The ids of the next span. Agents have received them before the span is created."""

            trace_id = 0
            span_id = 0

            def generate_trace_id(self) -> int:
                return self.trace_id

            def generate_span_id(self) -> int:
                return self.span_id

        if endpoint is not None and not urlsplit(endpoint).path:
            endpoint += "/v1/traces"
        self._ids = PresetIds()
        resource = Resource.create({**defaults, **OTELResourceDetector().detect().attributes})
        self._provider = TracerProvider(resource=resource, id_generator=self._ids, shutdown_on_exit=False)
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(endpoint=endpoint)))
        self._tracer = self._provider.get_tracer("tenure", version)

    def sample(self, context: str, parent: str) -> str:
        """Return the traceparent ``context`` with the sampler's decision as its sampled flag.

        The samplers of ``OTEL_TRACES_SAMPLER`` depend only on the trace id and the parent. Every sidecar with the same
        variables therefore decides alike, both when a run starts and when its span is exported.
        """
        trace_id, _, flags = _parse(context)
        decision: Any = self._provider.sampler.should_sample(_as_parent(parent), trace_id, "").decision
        # The last two hexadecimal digits are the flags, and their lowest bit means "sampled".
        flags = (flags & ~1) | decision.is_sampled()
        return f"{context[:-2]}{flags:02x}"

    def add(
        self, name: str, context: str, parent: str, from_ms: int, until_ms: int, facts: Mapping[str, Any], error: str
    ) -> None:
        """Queue a finished span, unless the sampler drops it.

        ``context`` and ``parent`` are W3C traceparent values. An empty ``parent`` makes this the root span.
        """
        from opentelemetry.trace import StatusCode

        self._ids.trace_id, self._ids.span_id, _ = _parse(context)
        span = self._tracer.start_span(name, _as_parent(parent), attributes=facts, start_time=from_ms * _NS_PER_MS)
        if error:
            span.set_status(StatusCode.ERROR, error)
        span.end(max(from_ms, until_ms) * _NS_PER_MS)

    def stop(self) -> None:
        """Flush the queued spans and stop the exporter. Give up after a while, because its DNS lookup can hang."""
        flushing = threading.Thread(target=self._provider.shutdown, name="span-flush", daemon=True)
        flushing.start()
        flushing.join(FLUSH_TIMEOUT_S)


def _parse(traceparent: str) -> tuple[int, int, int]:
    """Return the trace id, the span id and the flags."""
    _, trace, span, flags = traceparent.split("-")
    return int(trace, 16), int(span, 16), int(flags, 16)


def _as_parent(traceparent: str) -> Any:
    """Return an OpenTelemetry context whose current span is ``traceparent``, or that has no span if it is empty."""
    from opentelemetry.trace import INVALID_SPAN, NonRecordingSpan, SpanContext, TraceFlags, set_span_in_context

    if not traceparent:
        return set_span_in_context(INVALID_SPAN)
    trace_id, span_id, flags = _parse(traceparent)
    parent = SpanContext(trace_id, span_id, is_remote=True, trace_flags=TraceFlags(flags))
    return set_span_in_context(NonRecordingSpan(parent))
