/** Decides what the error or the result of an effect's function means for its record. */

import { errorText } from "../../base/descriptions.js";
import { ApprovalRejected, NotDone } from "../../base/errors.js";
import { NotNow } from "../../base/outcomes.js";
import { get } from "../../base/properties.js";
import { isWaiting } from "../../base/suspensions.js";
import { classifyError, type ErrorOutcome, errorResponse, mayHideRetries } from "./error-outcomes.js";
import type { RequestLog } from "./observed-requests.js";

const BUGS: unknown[] = ["TypeError", "ReferenceError", "RangeError", "SyntaxError"];

/** Stands for a result that shows a failure, or that was returned although a write had failed. */
export class ResponseError extends Error {
  /** `classifyError` knows this name, and classifies the error by its status. */
  override name = "ResponseError";
  readonly status: number | undefined;
  readonly headers: unknown;
  /** False if the function may have dealt with the failure, for example by sending the email in another way. */
  readonly reported: boolean;

  constructor(
    readonly response: unknown,
    status: number,
  ) {
    const error = get(response, "error");
    const detail = error ? `: ${errorText(get(error, "message") ?? error)}` : "";
    super(`the effect returned, but its request ${status ? `got status ${status}` : "has failed"}${detail}`);
    this.status = status || undefined;
    this.headers = get(response, "headers");
    this.reported = Boolean(error || errorResponse(response));
  }
}

/**
 * Returns an error if a function has returned an error response, or has returned although a write failed. A tool of an
 * agent loop may report a clear rejection to the model as its result.
 */
export function failureIn(result: unknown, requests: RequestLog, isTool = false): ResponseError | undefined {
  const mayReportRejection = isTool && !requests.hasWritten;
  let failed = requests.unconfirmedWrite;
  if (!mayReportRejection) failed ??= requests.failedWrite;
  const status = errorResponse(result) ?? failed?.status;
  return status === undefined ? undefined : new ResponseError(result, status);
}

/** Returns whether a function that has sent nothing was ended by an approval, or is a tool that defers its run. */
export function isTurnedBack(error: unknown, requests: RequestLog, isTool = false): boolean {
  if (requests.hasWritten) return false;
  if (isWaiting(error) || error instanceof ApprovalRejected) return true;
  return isTool && error instanceof NotNow;
}

/** Returns whether the call that threw `error` is certain to have had no effect. */
export function provesNotDone(error: unknown, requests: RequestLog, isTool = false): boolean {
  // The function's own `NotDone` is proof. A foreign one, from a nested effect, speaks only for that effect.
  if (error instanceof NotDone) return !requests.foreign.has(error);
  const cause = get(error, "cause");
  if (cause instanceof NotDone && !requests.foreign.has(cause) && requests.allRejected) return true;
  if (!requests.allRejected || isUnreportedFailure(error)) return false;
  // `fetch` does not throw for a status, so an observed rejection usually comes with an error of the function's own.
  if (requests.hasTriedToAct) return error instanceof ResponseError || classifyError(error) !== "inDoubt";
  // An unmarked tool may only read. An effect acts, perhaps by SQL after a 404, and a bug says nothing about a request.
  const isFailedLookup =
    isTool && requests.all.some((each) => each.kind === "read") && !BUGS.includes(get(error, "name"));
  if (isFailedLookup) return classifyError(error) !== "inDoubt";
  // No observed request has tried to act, so the error alone must be the proof.
  const isStrict = true;
  return classifyError(error, isStrict) === "notDone" && !mayHaveUnseenTries(error, requests);
}

/** Returns the verdict of `run.once` and `idempotent` on an error without proof, or undefined for an unknown error. */
export function lenientOutcome(error: unknown, requests: RequestLog): ErrorOutcome | undefined {
  const outcome = classifyError(error);
  if (outcome === "notDone" && mayHaveUnseenTries(error, requests)) return "inDoubt";
  if (requests.hasDoubt || isUnreportedFailure(error)) return "inDoubt";
  return outcome;
}

function isUnreportedFailure(error: unknown): boolean {
  return error instanceof ResponseError && !error.reported;
}

/** Returns whether an SDK may have retried unobserved, so that its error speaks only for the last try. */
function mayHaveUnseenTries(error: unknown, requests: RequestLog): boolean {
  return requests.all.length === 0 && mayHideRetries(error);
}
