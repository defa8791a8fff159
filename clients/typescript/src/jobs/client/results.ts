/** Reads an occurrence, or waits for its outcome and turns that into the handler's result or an error. */

import { setTimeout as sleep } from "node:timers/promises";
import { checkOptions, invalid, jobName } from "../../base/arguments.js";
import { now } from "../../base/clock.js";
import { decodeResult, decodeValue } from "../../base/codec/values.js";
import { type Duration, toMs } from "../../base/durations.js";
import {
  NotFound,
  OccurrenceCancelled,
  OccurrenceFailed,
  OccurrenceUnknown,
  ResultNotKept,
  ResultTimeout,
  Skipped,
  type TenureError,
  Unavailable,
} from "../../base/errors.js";
import {
  JobService,
  type Occurrence as OccurrenceMessage,
  OccurrenceState,
  ResultType,
} from "../../base/generated/tenure/v1/job_pb.js";
import { isTooOld } from "../../session/connection/failures.js";
import type { Connection } from "../../session/connection/types.js";
import { currentRun } from "../current.js";
import { type Occurrence, toOccurrence } from "./listing.js";

export interface ResultOptions {
  /** The key of a trigger. The first argument is then the name of the job. */
  key?: string;
  /** The time after which the call rejects with `ResultTimeout`. It may be `Infinity`, and defaults to 60 s. */
  timeout?: Duration;
  signal?: AbortSignal;
}

/** One call waits at most this long, so that the client leaves a sidecar that is partitioned or frozen. */
const POLL_MS = 20_000;
const RESPONSE_MS = 1_000;
const PAUSE_MS = 100;
const KEEPS_SLOT =
  "This handler keeps its slot while it waits. If the job lacks a free one, raise slots or add replicas";
const ERRORS: Record<string, typeof TenureError> = {
  failed: OccurrenceFailed,
  cancelled: OccurrenceCancelled,
  skipped: Skipped,
  missed: Skipped,
  forgotten: ResultNotKept,
};

/** Returns the fields of a request that name the occurrence: its job with a trigger's key, or the parts of its ref. */
export function select(
  occurrence: Occurrence | string,
  key: string | undefined,
  tenant: string,
  remedy = "To wait with the name of a job, also pass key",
) {
  if (typeof occurrence === "string" && key !== undefined) return { job: jobName(occurrence, tenant), key };
  const ref = typeof occurrence === "string" ? occurrence : occurrence?.ref;
  const [, job, due, sequence] = /^(.+)@(\d{1,18})\.(\d{1,18})$/.exec(ref) ?? [];
  if (job && due && sequence) return { job, dueWallMs: BigInt(due), sequence: BigInt(sequence) };
  throw invalid("occurrence", `${JSON.stringify(ref)} is not the ref of an occurrence. ${remedy}`);
}

export async function getOccurrence(
  connection: Connection,
  occurrence: Occurrence | string,
  options: { signal?: AbortSignal } = {},
): Promise<Occurrence> {
  checkOptions(options, "getOccurrence", { signal: "signal" });
  const request = select(occurrence, undefined, connection.tenant);
  const found = await connection.unary(JobService.method.getOccurrence, request, options);
  if (found.occurrence?.state) return { ...toOccurrence(found.occurrence), checkpoint: decodeValue(found.checkpoint) };
  const message = `job ${JSON.stringify(request.job)} has no such occurrence in its history`;
  throw new NotFound(message, { reason: "OCCURRENCE_NOT_FOUND" });
}

export async function waitForResult(
  connection: Connection,
  occurrence: Occurrence | string,
  options: ResultOptions = {},
): Promise<unknown> {
  checkOptions(options, "waitForResult", { key: "string", timeout: "any", signal: "signal" });
  const { key, timeout = "60s", signal } = options;
  const request = select(occurrence, key, connection.tenant);
  const timeoutMs = timeout === Number.POSITIVE_INFINITY ? timeout : toMs(timeout, "timeout");
  const deadline = now() + timeoutMs;
  for (;;) {
    const waitMs = Math.ceil(Math.min(Math.max(deadline - now(), 0), POLL_MS));
    const limits = { timeoutMs: waitMs + RESPONSE_MS, signal };
    const response = await connection
      .unary(JobService.method.getOccurrence, { ...request, waitMs: BigInt(waitMs) }, limits)
      .catch((error) => {
        if (!(error instanceof Unavailable) || isTooOld(error)) throw error;
        // The wait continues through an outage. If it times out, this is its explanation.
        return { occurrence: undefined, explanation: `its state could not be read: ${error.message}` };
      });
    if (response.occurrence && !["pending", "running", "retrying"].includes(toOccurrence(response.occurrence).state)) {
      return readResult(response.occurrence, response.explanation);
    }
    if (now() >= deadline) {
      const message = `job ${JSON.stringify(request.job)} has no result after ${timeoutMs} ms, and may still get one`;
      const isQueued = response.occurrence && response.occurrence.state !== OccurrenceState.RUNNING;
      const advice = isQueued && currentRun.getStore() ? `. ${KEEPS_SLOT}` : "";
      throw new ResultTimeout(`${message}: ${response.explanation}${advice}`, { reason: "RESULT_TIMEOUT" });
    }
    await sleep(PAUSE_MS);
  }
}

/** Returns the result of an occurrence that has ended, or throws the error for its outcome. */
function readResult(message: OccurrenceMessage, explanation: string): unknown {
  // A key outlasts its occurrence. A success stays "forgotten", because its result is gone.
  const { remembered } = message;
  const isUnsuccessful = remembered && remembered.state > OccurrenceState.SUCCEEDED;
  const known = isUnsuccessful ? { ...message, state: remembered.state, reason: remembered.reason } : message;
  const { ref, state, reason: why, error, held, group } = toOccurrence(known);
  const facts = { ref, state, why, error };
  if (message.resultType === ResultType.NOT_KEPT) {
    const text = why.startsWith("result_not_kept")
      ? `occurrence ${ref}: ${explanation}`
      : `occurrence ${ref} has succeeded, but its result was not kept (${explanation})`;
    throw new ResultNotKept(text, { reason: "RESULT_NOT_KEPT", facts });
  }
  if (state !== "succeeded") {
    const reason = held ? "HELD" : state.toUpperCase();
    const ErrorClass = ERRORS[state] ?? OccurrenceUnknown;
    const text = `occurrence ${ref}: ${explanation}`;
    if (!held || !group) throw new ErrorClass(text, { reason, facts });
    const stopped = `Its group ${JSON.stringify(group)} is stopped until it is retried or given up`;
    throw new ErrorClass(`${text}. ${stopped}`, { reason, facts: { ...facts, group } });
  }
  return decodeResult(message);
}
