/** OpenTelemetry, if the application has installed it. */

import type * as OpenTelemetry from "@opentelemetry/api";

export const openTelemetry = load();

/** The key of a step or an effect. What follows its occurrence's key can be a digest of a password. */
const CALL_KEY = /(-\d+-[0-9a-f]{24}[-/])[\w/-]+/g;

/** Marks a span as failed, without the keys of calls. `error` is its name, a colon and its message. */
export function recordError(span: OpenTelemetry.Span, error: string, stack = ""): void {
  if (!openTelemetry) return;
  const message = error.replace(CALL_KEY, "$1***");
  span.recordException({ name: message.split(":")[0], message, stack: stack.replace(CALL_KEY, "$1***") });
  span.setStatus({ code: openTelemetry.SpanStatusCode.ERROR, message });
}

function load(): typeof OpenTelemetry | undefined {
  try {
    return require("@opentelemetry/api");
  } catch {
    return undefined;
  }
}
