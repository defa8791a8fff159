/** Runs each handler and its calls in spans, if the application has installed OpenTelemetry. */

import type * as OpenTelemetry from "@opentelemetry/api";
import type { Run } from "../api/run.js";
import { RunEnded } from "../base/errors.js";
import { CallKind, CallState } from "../base/generated/tenure/v1/job_pb.js";
import { Retry } from "../base/outcomes.js";
import type { Entry } from "../replay/reporting/call-log.js";
import type { Attempt } from "./attempt.js";
import { describe, isDeferred } from "./failures.js";

const api = load();

function load(): typeof OpenTelemetry | undefined {
  try {
    return require("@opentelemetry/api");
  } catch {
    return undefined;
  }
}

/** Returns the W3C `traceparent` of the active span, or "" if there is none. */
export function currentTraceparent(): string {
  const span = api?.trace.getActiveSpan()?.spanContext();
  if (!span || !api?.isSpanContextValid(span)) return "";
  return `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, "0")}`;
}

/** Calls `work` in a span below the one that triggered the run or that the sidecars export, or else in a new trace. */
export function inSpan<T>(attempt: Attempt, run: Run, work: () => Promise<T>): Promise<T> {
  if (!api) return work();
  const [, traceId, spanId, flags] = attempt.message.parentTraceparent.split("-");
  let parent = api.trace.deleteSpan(api.context.active());
  if (traceId && spanId && flags) {
    const traceFlags = Number.parseInt(flags, 16);
    parent = api.trace.setSpanContext(parent, { traceId, spanId, traceFlags, isRemote: true });
  }
  const attributes = {
    "tenure.tenant": run.tenant,
    "tenure.job": run.job,
    "tenure.due": run.due.toISOString(),
    "tenure.run": run.id,
    "tenure.attempt": run.attempt,
  };
  const options = { kind: api.SpanKind.CONSUMER, attributes };
  return api.trace.getTracer("tenure").startActiveSpan(`run ${run.job}`, options, parent, async (span) => {
    let outcome = "succeeded";
    try {
      return await work();
    } catch (error) {
      outcome = outcomeOf(attempt, error);
      if (outcome === "failed" || outcome === "retry") {
        span.recordException(error instanceof Error ? error : describe(error));
        span.setStatus({ code: api.SpanStatusCode.ERROR, message: describe(error) });
      }
      throw error;
    } finally {
      const { usd, tokens } = run.spent;
      if (usd || tokens) span.setAttributes({ "tenure.cost.usd": usd, "tenure.cost.tokens": tokens });
      span.setAttribute("tenure.outcome", outcome).end();
    }
  });
}

/** Calls a step, an effect or a turn in a span. Its key and detail are left out, because they contain arguments. */
export function inCallSpan<T>(entry: Entry, work: () => Promise<T>): Promise<T> {
  if (!api?.trace.getActiveSpan()?.isRecording()) return work();
  const name = (): string => `${CallKind[entry.shown.kind].toLowerCase()} ${entry.shown.name}`;
  return api.trace.getTracer("tenure").startActiveSpan(name(), (span) =>
    work().finally(() => {
      const { state, cost, failure } = entry;
      span.updateName(name()); // A wrapped tool's kind is known only now.
      if (cost.micros || cost.tokens) {
        span.setAttributes({ "tenure.cost.usd": cost.micros / 1e6, "tenure.cost.tokens": cost.tokens });
      }
      if (state === CallState.FAILED) {
        span.recordException({ name: failure.error.split(":")[0], message: failure.error, stack: failure.traceback });
        span.setStatus({ code: api.SpanStatusCode.ERROR, message: failure.error });
      }
      span.setAttribute("tenure.outcome", CallState[state].toLowerCase()).end();
    }),
  );
}

function outcomeOf(attempt: Attempt, error: unknown): string {
  if (isDeferred(error)) return "deferred";
  if (error instanceof Retry) return "retry";
  return attempt.signal.aborted || error instanceof RunEnded ? "interrupted" : "failed";
}
