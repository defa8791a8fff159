/** Rate limits that all replicas share, for single requests to a model, an API or a database. */

import { setTimeout as sleep } from "node:timers/promises";
import { checkOptions, text, whole } from "../base/arguments.js";
import { now } from "../base/clock.js";
import { maskError } from "../base/codec/secrets.js";
import { shorten } from "../base/descriptions.js";
import { type Duration, toMs } from "../base/durations.js";
import { LimitReached, TenureError } from "../base/errors.js";
import { LimitService } from "../base/generated/tenure/v1/limit_pb.js";
import { withAny } from "../base/signals.js";
import type { Connection } from "../session/connection/types.js";
import { beforeRequest } from "../session/records/observed-requests.js";
import { currentRun } from "./current.js";
import type { Waits } from "./waits.js";

export interface LimitOptions {
  /** The number of model tokens that the request uses. */
  tokens?: number;
  /**
   * The longest wait, after which the call throws `LimitReached`. The default is 60 seconds, which a run extends while
   * its other calls make progress, up to half of its remaining time.
   */
  wait?: Duration;
  /** From -100 to 100, highest first. Inside a run, it defaults to the job's priority. */
  priority?: number;
  /** Stops waiting. */
  signal?: AbortSignal;
}

/** The permission for one request. It is used up, so there is nothing to release. */
export interface LimitSlot extends AsyncDisposable {
  readonly name: string;
  /** Blocks the limit on all replicas for `after`, for example because the provider has asked for a pause. */
  hold(after: Duration, reason?: string): Promise<void>;
}

export const LIMIT_WAIT_MS = 60_000;
/** A full limit has capacity again within this time. A longer delay is a hold. */
const WINDOW_MS = 65_000;
const ROUND_MIN_MS = 1_000;
const DAY_MS = 86_400_000;
const RESPONSE_TIMEOUT_MS = 5_000;
const REASON_BYTES_MAX = 1_024;

/** Waits until the limit allows one request. */
export async function acquireLimit(
  connection: Connection,
  name: string,
  options: LimitOptions = {},
  defaultWaitMs = LIMIT_WAIT_MS,
): Promise<LimitSlot> {
  checkOptions(options, "limit", { tokens: "number", wait: "any", priority: "number", signal: "signal" });
  const { context: run, claim } = currentRun.getStore() ?? {};
  const waitMs = Math.min(options.wait === Infinity ? DAY_MS : toMs(options.wait ?? defaultWaitMs, "wait"), DAY_MS);
  const request = {
    name: text(name, "name"),
    requests: 1n,
    tokens: BigInt(whole(options.tokens ?? 0, "tokens", Number.MAX_SAFE_INTEGER)),
    priority: whole(options.priority ?? 0, "priority"),
    // The cluster takes the job's priority from the run.
    runId: options.priority == null ? run?.message.runId : undefined,
  };
  const take: Take = (ms, signal) => {
    const timeoutMs = ms + RESPONSE_TIMEOUT_MS;
    return connection.unary(
      LimitService.method.takeFromLimit,
      { ...request, waitMs: BigInt(ms) },
      { timeoutMs, signal },
    );
  };
  const wait = () =>
    run && options.wait == null
      ? withAny([options.signal], ({ signal }) => takePatiently(run.waits, take, waitMs, signal))
      : take(waitMs, options.signal);
  const waiting = beforeRequest(() => (run ? run.waits.queued(shorten(`limit ${name}`, 128), wait) : wait()));
  await (claim?.whileQueued(waiting) ?? waiting);
  run?.waits.noteAdmission();
  const holds: Promise<unknown>[] = [];
  return {
    name,
    hold(after, reason) {
      // The async function turns an invalid duration into a rejection.
      const hold = (async () => holdLimit(connection, name, toMs(after, "after"), reason))();
      holds.push(hold.catch(() => {}));
      return hold;
    },
    // The scope ends only after its holds are in place, so that the next request cannot overtake them.
    [Symbol.asyncDispose]: async () => {
      await Promise.all(holds);
    },
  };
}

type Take = (waitMs: number, signal: AbortSignal | undefined) => Promise<unknown>;

/** Queues again while the run makes progress. A run that only waits is deferred instead, which frees its slot. */
async function takePatiently(waits: Waits, take: Take, firstWaitMs: number, cancel: AbortSignal): Promise<unknown> {
  const patience = waits.startPatience();
  let waitMs = firstWaitMs;
  let signal = cancel;
  let lastError: unknown;
  for (;;) {
    const startedAt = now();
    try {
      return await take(waitMs, signal);
    } catch (error) {
      cancel.throwIfAborted();
      if (signal.aborted) break;
      lastError = error;
    }
    const delayMs = delayAfter(lastError);
    if (delayMs > WINDOW_MS) throw lastError;
    signal = AbortSignal.any([cancel, waits.stopped]);
    // A rejection can come at once, and before the admissions of the calls that started together with this one.
    if (now() - startedAt < ROUND_MIN_MS) await sleep(ROUND_MIN_MS, undefined, { signal }).catch(() => {});
    cancel.throwIfAborted();

    waitMs = Math.floor(Math.min(LIMIT_WAIT_MS + delayMs, patience.leftMs()));
    const wasAdmitted = waits.admittedAt >= Math.min(startedAt, now() - LIMIT_WAIT_MS);
    const mayQueueAgain = patience.lasts() && waitMs >= delayMs && (wasAdmitted || waits.hasCallInFlight);
    if (!mayQueueAgain) break;
  }
  waits.noteGivingUp();
  throw lastError;
}

/** Returns when the limit may have capacity after this error. That is infinite if waiting does not help. */
function delayAfter(error: unknown): number {
  // The unanswered request may have been granted, which only wastes some of the limit.
  if (error instanceof TenureError && error.reason === "CLIENT_TIMEOUT") return 0;
  const isFull = error instanceof LimitReached && error.reason === "LIMIT_REACHED";
  return (isFull && error.retryDelayMs) || Infinity;
}

/** Blocks a limit on all replicas, for at most a day. */
export async function holdLimit(connection: Connection, name: string, ms: number, reason = ""): Promise<void> {
  const line = maskError(text(reason, "reason")).replace(/[\s\p{C}]+/gu, " ");
  // `read` is the length of the longest start of the line that fits, without cutting a character.
  const { read } = new TextEncoder().encodeInto(line, new Uint8Array(REASON_BYTES_MAX));
  const forMs = BigInt(Math.min(Math.max(Math.ceil(ms), 1), DAY_MS));
  const request = { name, forMs, reason: line.slice(0, read).trim() || "too many requests" };
  await connection.unary(LimitService.method.holdLimit, request, { timeoutMs: RESPONSE_TIMEOUT_MS });
}
