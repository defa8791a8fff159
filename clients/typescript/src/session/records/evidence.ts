/** Finds what the error, the result and the requests of an effect's function prove. verdicts.ts decides on that. */

import { errorText } from "../../base/descriptions.js";
import { ApprovalRejected, NotDone } from "../../base/errors.js";
import { type Record, RecordState } from "../../base/generated/tenure/v1/dedup_pb.js";
import { NotNow } from "../../base/outcomes.js";
import { get } from "../../base/properties.js";
import { isWaiting } from "../../base/suspensions.js";
import { classifyError, comesFrom, errorResponse, mayHideRetries } from "./error-outcomes.js";
import { OPEN_WAIT_MS, type RequestLog } from "./observed-requests.js";
import { isOpen } from "./request-states.js";
import type { Evidence } from "./verdicts.js";

/** Ends the stored error of an effect that stopped for an approval. Every release must write the same words. */
export const AWAITS_APPROVAL = "because the run waits for an approval";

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
    { isStillOpen = false, mayBeAnothers = false } = {},
  ) {
    const error = get(response, "error");
    const detail = error ? `: ${errorText(get(error, "message") ?? error)}` : "";
    const request = mayBeAnothers ? "a request that may be its own" : "its request";
    const unanswered = isStillOpen ? `was still open ${OPEN_WAIT_MS / 1_000} s later` : "has failed";
    super(`the effect returned, but ${request} ${status ? `got status ${status}` : unanswered}${detail}`);
    this.status = status || undefined;
    this.headers = get(response, "headers");
    this.reported = !mayBeAnothers && Boolean(error || errorResponse(response));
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
  const status = errorResponse(result);
  if (status !== undefined) return new ResponseError(result, status);
  if (!failed) return undefined;
  const mayBeAnothers = failed.isStray || requests.mayBeMixedUp;
  return new ResponseError(result, failed.status, { isStillOpen: isOpen(failed), mayBeAnothers });
}

/**
 * Returns whether the function was stopped before any write: by a nested call whose approval is pending or rejected,
 * or, in a tool, by `NotNow`.
 */
function isTurnedBack(error: unknown, requests: RequestLog, isTool: boolean): boolean {
  if (requests.hasWritten) return false;
  return isFromApproval(error) || (isTool && error instanceof NotNow);
}

export const isFromApproval = (error: unknown): boolean => isWaiting(error) || error instanceof ApprovalRejected;

/**
 * Returns whether an operator has settled an effect's last try as not done, or that try was free to wait.
 * A doubt withholds the request for a nested approval, so without this the effect would be held in every attempt.
 */
export function mayAwaitApproval(earlier: Record | undefined): boolean {
  if (earlier?.state !== RecordState.RETRYABLE) return false;
  return earlier.resolved || earlier.error.endsWith(AWAITS_APPROVAL);
}

/** Returns the evidence that the call which threw `error` has had no effect. */
export function findEvidence(error: unknown, requests: RequestLog, isTool = false): Evidence {
  // `NotDone` is the user's own statement. If a nested effect has thrown it, it says nothing about this effect.
  if (error instanceof NotDone) return requests.nestedErrors.has(error) ? "none" : "stated";
  const cause = get(error, "cause");
  const wrapsOwnNotDone = cause instanceof NotDone && !requests.nestedErrors.has(cause);
  if (isTurnedBack(error, requests, isTool)) return wrapsOwnNotDone ? "stated" : "stopped";
  // A request that was not clearly rejected, or a command, may have had an effect.
  if (!requests.allRejected) return "none";
  if (wrapsOwnNotDone) return "stated";
  if (isUnreportedFailure(error)) return "none";
  if (hasOnlyWaited(error, requests)) return "rejected";

  // The rejected requests are the proof, unless the error itself raises a doubt, as a timeout does.
  // The same holds for a tool whose read was rejected. An `effect()` may have acted after its read, such as by SQL.
  const hasRejections = requests.hasTriedToAct || (isTool && isFailedRead(error, requests));
  if (hasRejections && !requests.mayBeMixedUp) {
    const isFailedWrite = requests.hasTriedToAct && error instanceof ResponseError;
    return isFailedWrite || classifyError(error) !== "inDoubt" ? "writesRejected" : "none";
  }

  // The requests prove nothing, so the error alone must be the proof.
  const isRejection = classifyError(error) === "notDone";
  return isRejection && !mayHaveUnseenTries(error, requests) ? "rejected" : "none";
}

/** Returns whether the error has ended a wait for a limit or a budget, and no request can have acted. */
function hasOnlyWaited(error: unknown, requests: RequestLog): boolean {
  return comesFrom(error, requests.waitErrors) && requests.allRejected && !requests.hasDoubt;
}

/** Returns whether the function has sent a read, and its error is not a bug such as a `TypeError`. */
function isFailedRead(error: unknown, requests: RequestLog): boolean {
  return requests.all.some((each) => each.kind === "read") && !BUGS.includes(get(error, "name"));
}

/** Returns whether there is a sign that the function has acted, as opposed to only no proof that it has not. */
export function raisesDoubt(error: unknown, requests: RequestLog): boolean {
  const outcome = classifyError(error);
  if (outcome === "notDone" && mayHaveUnseenTries(error, requests)) return true;
  return outcome === "inDoubt" || requests.hasDoubt || isUnreportedFailure(error);
}

/**
 * Returns whether the function has returned normally after a failed write.
 * It may have done the work in another way.
 */
function isUnreportedFailure(error: unknown): boolean {
  return error instanceof ResponseError && !error.reported;
}

/** Returns whether an SDK may have retried unobserved, so that its error speaks only for the last try. */
function mayHaveUnseenTries(error: unknown, requests: RequestLog): boolean {
  return (requests.all.length === 0 || requests.mayBeMixedUp) && mayHideRetries(error);
}
