/** Interprets what a handler throws. */

import { LimitReached, OverBudget, RunEnded, TenureError } from "../base/errors.js";
import { NotNow, Permanent, Retry } from "../base/outcomes.js";
import type { Costs, ProviderErrors } from "./extensions.js";

const WRAPPERS_MAX = 8;
const JOB_CAPS = ["max_cost_micros", "max_tokens"];

/** Returns the errors inside an `AggregateError`, and the client's rejections that an SDK has wrapped. */
export function unwrap(error: unknown, providers: ProviderErrors, costs?: Costs, depth = 0): unknown[] {
  if (error instanceof AggregateError && error.errors?.length && depth < WRAPPERS_MAX) {
    return error.errors.flatMap((each) => unwrap(each, providers, costs, depth + 1));
  }
  if ([Retry, NotNow, Permanent, TenureError].some((kind) => error instanceof kind)) return [error];
  const rejection = providers.findOwnError(error, costs);
  if (rejection) return [rejection];

  return [findDecidingCause(error) ?? error];
}

/** Returns the first cause that is the end of the run or a deferral. No other cause decides the outcome. */
function findDecidingCause(error: unknown): unknown {
  let inner = error;
  for (let level = 0; level < WRAPPERS_MAX && inner instanceof Error; level++) {
    // The AI SDK keeps the error of its last try in `lastError`.
    inner = inner.cause ?? ("lastError" in inner ? inner.lastError : undefined);
    if (inner instanceof RunEnded || isDeferral(inner)) return inner;
  }
  return undefined;
}

/** Returns whether a handler that throws `error` is deferred. At the job's own cap, the cluster fails the run. */
export function isDeferred(error: unknown, providers: ProviderErrors): boolean {
  const isCapped = (each: unknown) => each instanceof OverBudget && JOB_CAPS.includes(each.facts.budget ?? "");
  return unwrap(error, providers).every((each) => isDeferral(each) && !isCapped(each));
}

/** Returns whether one unwrapped error asks to wait. A full quota is also `LimitReached`, but names no such wait. */
export function isDeferral(error: unknown): boolean {
  if (error instanceof LimitReached) return error.reason === "LIMIT_REACHED" && error.retryDelayMs > 0;
  return error instanceof NotNow || error instanceof OverBudget;
}
