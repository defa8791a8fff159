/** OpenTelemetry, if the application has installed it. */

import type * as OpenTelemetry from "@opentelemetry/api";

export const openTelemetry = load();

function load(): typeof OpenTelemetry | undefined {
  try {
    return require("@opentelemetry/api");
  } catch {
    return undefined;
  }
}
