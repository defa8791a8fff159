/** The outcome of an attempt. These rules restate the sidecar's, and clients/conformance keeps the two equal. */

import {
  Delivery,
  type FailRunRequest,
  HolderLossPolicy,
  type JobSpec,
} from "../../base/generated/tenure/v1/job_pb.js";
import type { Operation } from "../../base/generated/tenure/v1/session_pb.js";

/** The report that ends an attempt, or its crash. */
export type End = Extract<Operation["body"], { case: "completeRun" | "failRun" }> | { case: "crash" };

/** The facts about an attempt that decide what follows it. */
export interface Attempt {
  readonly end: End;
  readonly timedOut: boolean;
  /** True if an effect of the occurrence is in doubt. */
  readonly inDoubt: boolean;
  /** True if the job's cap denied the attempt a larger allowance. */
  readonly overCap: boolean;
  /** True if nothing of that cap is left. */
  readonly capIsSpent: boolean;
  /** False after too many attempts in a row that only replayed errors. */
  readonly mayRestart: boolean;
}

/**
 * The first four end the occurrence, "unknown" without a review. Another attempt follows the others, of which only
 * "retrying" counts against `attemptsMax`.
 */
export type Outcome =
  | ("succeeded" | "failed" | "held" | "unknown")
  | ("retrying" | "deferred" | "stopped" | "crashed" | "asked" | "replayed");

export function decideOutcome(spec: JobSpec, attempt: Attempt): Outcome {
  const { end, inDoubt } = attempt;
  if (end.case === "crash") return decideAfterCrash(spec, attempt);
  if (end.case === "completeRun") return inDoubt ? "held" : "succeeded";
  return decideAfterFailure(spec, attempt, end.value);
}

/** Returns the outcome for an attempt that may have done its work, and must not be repeated. */
function decideUnrepeatable(spec: JobSpec, { inDoubt }: Attempt): Outcome {
  if (inDoubt) return "held";
  return spec.onHolderLoss === HolderLossPolicy.SKIP ? "unknown" : "held";
}

function decideAfterCrash(spec: JobSpec, attempt: Attempt): Outcome {
  const givesUp = [HolderLossPolicy.SKIP, HolderLossPolicy.HOLD_FOR_PERSON].includes(spec.onHolderLoss);
  if (spec.delivery === Delivery.AT_MOST_ONCE || givesUp) return decideUnrepeatable(spec, attempt);
  if (attempt.capIsSpent) return attempt.inDoubt ? "held" : "unknown";
  return "crashed";
}

function decideAfterFailure(spec: JobSpec, attempt: Attempt, failure: FailRunRequest): Outcome {
  const { timedOut, inDoubt, overCap, capIsSpent } = attempt;
  const atMostOnce = spec.delivery === Delivery.AT_MOST_ONCE;
  // A model's outage defers a run only if repeating that run is safe.
  if (failure.providerFailed && (inDoubt || atMostOnce)) return inDoubt ? "held" : "failed";
  // A deferral or a stopped worker uses up no attempt. A deferral at the job's own cap is a failure.
  const isDisturbed = failure.notNow ? !overCap : failure.workerStopped;
  const neverStarted = failure.workerStopped && failure.nothingDone;
  // A timeout uses up an attempt, unless the handler was never called.
  const isUncounted = timedOut ? neverStarted : isDisturbed;
  if (isUncounted) {
    if (atMostOnce && !failure.nothingDone) return decideUnrepeatable(spec, attempt);
    if (capIsSpent) return inDoubt ? "held" : "failed";
    return failure.notNow ? "deferred" : "stopped";
  }

  if (inDoubt) return "held";
  if (failure.replayedErrors && attempt.mayRestart && !timedOut) return "replayed";
  if (atMostOnce || capIsSpent) return "failed";
  if (timedOut) return spec.retry?.onTimeout === false ? "failed" : "retrying";
  if (failure.actions.length) return "asked";
  if (failure.notNow) return "failed"; // The job's own cap was reached.
  return failure.retryable && spec.retry?.onFailure !== false ? "retrying" : "failed";
}
