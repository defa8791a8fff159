/** Runs each handler in a span, if the application has installed OpenTelemetry. */

import { describe } from "../base/descriptions.js";
import { RunEnded } from "../base/errors.js";
import { openTelemetry, recordError } from "../base/opentelemetry.js";
import { Retry } from "../base/outcomes.js";
import type { Attempt } from "./attempt.js";

/** Returns the W3C `traceparent` of the active span, or "" if there is none. */
export function currentTraceparent(): string {
  const span = openTelemetry?.trace.getActiveSpan()?.spanContext();
  if (!span || !openTelemetry?.isSpanContextValid(span)) return "";
  return `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, "0")}`;
}

/** Calls `work` in a span below the one that triggered the run or that the sidecars export, or else in a new trace. */
export function inSpan<T>(attempt: Attempt, work: () => Promise<T>): Promise<T> {
  const api = openTelemetry;
  if (!api) return work();
  const { message } = attempt;
  const parent = parentContext(api, message.parentTraceparent);
  const attributes = {
    "tenure.tenant": message.tenant,
    "tenure.job": message.job,
    "tenure.due": new Date(Number(message.dueWallMs)).toISOString(),
    "tenure.run": message.runId,
    "tenure.attempt": message.attempt,
  };
  const options = { kind: api.SpanKind.CONSUMER, attributes };
  return api.trace.getTracer("tenure").startActiveSpan(`run ${message.job}`, options, parent, async (span) => {
    let outcome = "succeeded";
    try {
      return await work();
    } catch (error) {
      outcome = outcomeOf(attempt, error);
      if (outcome === "failed" || outcome === "retry") {
        recordError(span, describe(error), error instanceof Error ? error.stack : "");
      }
      throw error;
    } finally {
      const { usd, tokens } = attempt.costs.spent;
      if (usd || tokens) span.setAttributes({ "tenure.cost.usd": usd, "tenure.cost.tokens": tokens });
      span.setAttribute("tenure.outcome", outcome).end();
    }
  });
}

/** Returns the active context with the span of a W3C `traceparent`, or without any span if that text is empty. */
function parentContext(api: NonNullable<typeof openTelemetry>, traceparent: string) {
  const [, traceId, spanId, flags] = traceparent.split("-");
  const withoutSpan = api.trace.deleteSpan(api.context.active());
  if (!traceId || !spanId || !flags) return withoutSpan;
  const traceFlags = Number.parseInt(flags, 16);
  return api.trace.setSpanContext(withoutSpan, { traceId, spanId, traceFlags, isRemote: true });
}

function outcomeOf(attempt: Attempt, error: unknown): string {
  if (attempt.isDeferredBy(error)) return "deferred";
  if (error instanceof Retry) return "retry";
  return attempt.signal.aborted || error instanceof RunEnded ? "interrupted" : "failed";
}
