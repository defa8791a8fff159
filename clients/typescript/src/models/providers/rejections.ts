/** Carries the reason why a metered request failed through the SDK that made the request. */

import { TenureError } from "../../base/errors.js";
import type { Costs } from "../../jobs/extensions.js";
import { currentMeteredRun } from "../current.js";
import { fields } from "./json.js";

const CAUSES_MAX = 20;
/** Maps an error that stopped a request, and the headers of the response that stood for it, to that error. */
const rejections = new WeakMap<object, TenureError>();
/** The failure of each run's latest metered request. */
export const lastFailures = new WeakMap<Costs, unknown>();
const droppedCauses = new WeakMap<object, unknown>();

/** Yields an error and its causes, outermost first. */
export function* causesOf(
  error: unknown,
  account: Costs | undefined = currentMeteredRun()?.account,
): Generator<object> {
  for (let count = 0; count < CAUSES_MAX && typeof error === "object" && error !== null; count++) {
    yield error;
    const { name, cause, lastError } = fields(error);
    // The AI SDK's `streamText` throws this error without its cause. The run's last failed request stands in for that.
    if (name === "AI_NoOutputGeneratedError" && account && !droppedCauses.has(error)) {
      droppedCauses.set(error, lastFailures.get(account));
    }
    error = cause ?? lastError ?? droppedCauses.get(error);
  }
}

/** Returns the error, such as `OverBudget`, that stopped a metered request, if `error` is that error or wraps it. */
export function rejectionIn(error: unknown, account?: Costs): TenureError | undefined {
  for (const each of causesOf(error, account)) {
    const found = rejections.get(each) ?? rejections.get(fields(fields(each).headers));
    if (found) return found;
    // Any other error of Tenure decides the outcome itself, so its causes are not searched.
    if (each instanceof TenureError) return undefined;
  }
  return undefined;
}

/** Stainless generates the SDKs of OpenAI and Anthropic. */
export function isFromStainlessSdk(requestHeaders: Headers): boolean {
  return requestHeaders.has("x-stainless-retry-count") || requestHeaders.has("x-stainless-lang");
}

/**
 * Ends a request that was not sent, in a way that its SDK does not retry.
 *
 * The SDKs of OpenAI and Anthropic retry whatever `fetch` throws. They get a response that forbids retries instead,
 * and whose `text` throws the error at them. If an SDK makes its own error of it, `rejectionIn` knows the headers.
 */
export function failWithoutRetry(error: unknown, requestHeaders: Headers): Response {
  if (!(error instanceof TenureError)) throw error;
  rejections.set(error, error);
  if (!isFromStainlessSdk(requestHeaders)) throw error;
  const init = { status: 402, headers: { "x-should-retry": "false" } };
  const response = Response.json({ error: { message: error.message } }, init);
  rejections.set(response.headers, error);
  return Object.defineProperty(response, "text", {
    value: () => {
      throw error;
    },
  });
}
