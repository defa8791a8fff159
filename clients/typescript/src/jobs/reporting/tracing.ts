/** Runs the calls of a handler in spans. */

import type { Amount } from "../../base/amounts.js";
import { CallKind, CallState } from "../../base/generated/tenure/v1/job_pb.js";
import { openTelemetry, recordError } from "../../base/opentelemetry.js";

/** The part of a call's entry that its span shows. */
interface TracedCall {
  readonly shown: { kind: CallKind; name: string };
  readonly state: CallState;
  readonly cost: Amount;
  readonly failure: { error: string; traceback: string };
}

/** Calls a step, an effect or a turn in a span. Its key and detail are left out, because they contain arguments. */
export function inCallSpan<T>(entry: TracedCall, work: () => Promise<T>): Promise<T> {
  const api = openTelemetry;
  if (!api?.trace.getActiveSpan()?.isRecording()) return work();
  const name = (): string => `${CallKind[entry.shown.kind].toLowerCase()} ${entry.shown.name}`;
  return api.trace.getTracer("tenure").startActiveSpan(name(), (span) =>
    work().finally(() => {
      const { state, cost, failure } = entry;
      span.updateName(name()); // A wrapped tool's kind is known only now.
      if (cost.micros || cost.tokens) {
        span.setAttributes({ "tenure.cost.usd": cost.micros / 1e6, "tenure.cost.tokens": cost.tokens });
      }
      if (state === CallState.FAILED) recordError(span, failure.error, failure.traceback);
      span.setAttribute("tenure.outcome", CallState[state].toLowerCase()).end();
    }),
  );
}
