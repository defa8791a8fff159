"""Wraps handlers and their calls in OpenTelemetry spans, if the application has already imported OpenTelemetry."""

from __future__ import annotations

import functools
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tenure._base import errors
from tenure._base.credentials import CALL_KEY, MASK
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.call_log import LogEntry
from tenure._jobs.handler_errors import Retry
from tenure._jobs.views import RunView, state_of
from tenure._session.switches import enum_name
from tenure.v1 import job_pb2
from tenure.version import __version__


def _build_parent_context(trace: Any, run: ActiveRun, name: str, attributes: dict[str, Any]) -> Any:
    """Return the parent context for a run's span.

    If no parent span is exported to the tracing backend, the run's span becomes a root span. A reference to a span that
    the backend never receives would leave a gap in the trace.
    """
    no_parent = trace.set_span_in_context(trace.INVALID_SPAN)
    if not run.message.parent_traceparent:
        return no_parent
    _, trace_id, span_id, flags = (int(part, 16) for part in run.message.parent_traceparent.split("-"))
    # If a sidecar has started the trace, let the application's sampler decide as it would for a new trace. Given the
    # parent, it would copy the sidecar's decision and ignore its own ratio. Ratio samplers decide by the trace id, so
    # all attempts and all agents agree.
    sampler = getattr(trace.get_tracer_provider(), "sampler", None)
    if sampler is not None and run.message.sidecar_started_trace:
        result = sampler.should_sample(no_parent, trace_id, name, trace.SpanKind.CONSUMER, attributes)
        if not result.decision.is_sampled():
            flags &= ~trace.TraceFlags.SAMPLED
    remote = trace.SpanContext(trace_id, span_id, is_remote=True, trace_flags=trace.TraceFlags(flags))
    return trace.set_span_in_context(trace.NonRecordingSpan(remote))


def _name_outcome(run: ActiveRun, error: BaseException) -> str:
    if isinstance(error, SystemExit) and error.code in (None, 0):
        return "succeeded"
    if run.is_deferred(error):
        return "deferred"
    if isinstance(error, Retry):
        return "retry"
    return "interrupted" if isinstance(error, errors.RunEnded) or run.interrupt_cause else "failed"


def _needs_span(trace: Any, run: ActiveRun) -> bool:
    """Return whether a span would be recorded, or has a parent context to pass on."""
    if run.message.parent_traceparent:
        return True
    # Many libraries import OpenTelemetry without configuring a tracer provider.
    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


@contextmanager
def in_span(view: RunView) -> Iterator[None]:
    """Run the ``with`` block in a span for a run.

    The parent is the span that triggered the run, or the span that the sidecars export for it. If there is neither, the
    span starts a new trace.
    """
    run = state_of(view)
    trace: Any = sys.modules.get("opentelemetry.trace")
    if trace is None or not _needs_span(trace, run):
        yield
        return
    attributes = {
        "tenure.tenant": run.message.tenant,
        "tenure.job": run.job,
        "tenure.due": run.due.isoformat(),
        "tenure.run": run.run_id,
        "tenure.attempt": run.message.attempt,
    }
    name = f"run {run.job}"
    tracer = trace.get_tracer("tenure", __version__)
    with tracer.start_as_current_span(
        name,
        context=_build_parent_context(trace, run, name, attributes),
        kind=trace.SpanKind.CONSUMER,
        attributes=attributes,
        record_exception=False,
        set_status_on_exception=False,
    ) as span:
        outcome = "succeeded"
        # Steps and effects get spans of their own only in a sampled run.
        if span.is_recording():
            run.calls.in_span = functools.partial(_in_call_span, trace, tracer, span)
        try:
            yield
        except BaseException as error:
            outcome = _name_outcome(run, error)
            # A deferral, a cancellation after an interrupt and ``sys.exit(0)`` do not mark the span as failed.
            is_error = isinstance(error, Exception) and outcome != "deferred"
            if is_error or outcome == "failed":
                _record_error(trace, span, errors.format_error(error), "".join(traceback.format_exception(error)))
            raise
        finally:
            span.set_attribute("tenure.outcome", outcome)
            usd_micros, tokens = run.account.spent
            if usd_micros or tokens:
                _record_cost(span, usd_micros, tokens)


@contextmanager
def _in_call_span(trace: Any, tracer: Any, run_span: Any, entry: LogEntry) -> Iterator[None]:
    """Run a step, an effect or a turn in a span. Its key and detail are left out, because they contain arguments."""
    call = entry.message
    parent = trace.get_current_span()
    if not parent.get_span_context().is_valid:  # A thread pool passes on Tenure's context, but not OpenTelemetry's.
        enclosing_span = None if entry.parent is None else entry.parent.span
        parent = enclosing_span or run_span

    def name() -> str:
        return f"{enum_name(job_pb2.CallKind, call.kind, 'CALL_KIND_')} {call.name}"

    entry.span = span = tracer.start_span(name(), trace.set_span_in_context(parent))
    with trace.use_span(span, end_on_exit=True, record_exception=False, set_status_on_exception=False):
        try:
            yield
        finally:
            span.update_name(name())  # A decorated tool's kind is known only now.
            _record_call_outcome(trace, span, entry)


def _record_call_outcome(trace: Any, span: Any, entry: LogEntry) -> None:
    call = entry.message
    span.set_attribute("tenure.outcome", enum_name(job_pb2.CallState, call.state, "CALL_STATE_"))
    if call.HasField("cost"):
        _record_cost(span, call.cost.usd_micros, call.cost.tokens)
    if call.state == job_pb2.CALL_STATE_FAILED:
        _record_error(trace, span, call.error, call.traceback)


def _record_error(trace: Any, span: Any, error: str, stack: str) -> None:
    error, stack = (CALL_KEY.sub(rf"\1{MASK}", each) for each in (error, stack))
    kind, _, text = error.partition(": ")
    span.add_event("exception", {"exception.type": kind, "exception.message": text, "exception.stacktrace": stack})
    span.set_status(trace.Status(trace.StatusCode.ERROR, error))


def _record_cost(span: Any, usd_micros: int, tokens: int) -> None:
    span.set_attributes({"tenure.cost.usd": usd_micros / 1e6, "tenure.cost.tokens": tokens})
