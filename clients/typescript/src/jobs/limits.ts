/** Rate limits that all replicas share, for single requests to a model, an API or a database. */

import { checkOptions, text, whole } from "../base/arguments.js";
import { shorten } from "../base/descriptions.js";
import { type Duration, toMs } from "../base/durations.js";
import { LimitService } from "../base/generated/tenure/v1/limit_pb.js";
import type { Connection } from "../session/connection/types.js";
import { currentRun } from "./current.js";

export interface LimitOptions {
  /** The number of model tokens that the request uses. */
  tokens?: number;
  /** The longest wait, after which the call throws `LimitReached`. Defaults to 60 seconds. */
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

const DAY_MS = 86_400_000;
const RESPONSE_TIMEOUT_MS = 5_000;
const REASON_BYTES_MAX = 1_024;

/** Waits until the limit allows one request. */
export async function acquireLimit(
  connection: Connection,
  name: string,
  options: LimitOptions = {},
): Promise<LimitSlot> {
  checkOptions(options, "limit", { tokens: "number", wait: "any", priority: "number", signal: "signal" });
  const run = currentRun.getStore()?.context;
  const waitMs = Math.min(options.wait === Infinity ? DAY_MS : toMs(options.wait ?? "60s", "wait"), DAY_MS);
  const request = {
    name: text(name, "name"),
    requests: 1n,
    tokens: BigInt(whole(options.tokens ?? 0, "tokens", Number.MAX_SAFE_INTEGER)),
    waitMs: BigInt(waitMs),
    priority: whole(options.priority ?? 0, "priority"),
    // The cluster takes the job's priority from the run.
    runId: options.priority == null ? run?.message.runId : undefined,
  };
  const timeoutMs = waitMs + RESPONSE_TIMEOUT_MS;
  const taking = connection.unary(LimitService.method.takeFromLimit, request, { timeoutMs, signal: options.signal });
  if (run) await run.callLog.waiting(shorten(`limit ${name}`, 128), taking);
  else await taking;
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

/** Blocks a limit on all replicas, for at most a day. */
export async function holdLimit(connection: Connection, name: string, ms: number, reason = ""): Promise<void> {
  const line = text(reason, "reason").replace(/[\s\p{C}]+/gu, " ");
  // `read` is the length of the longest start of the line that fits, without cutting a character.
  const { read } = new TextEncoder().encodeInto(line, new Uint8Array(REASON_BYTES_MAX));
  const forMs = BigInt(Math.min(Math.max(Math.ceil(ms), 1), DAY_MS));
  const request = { name, forMs, reason: line.slice(0, read).trim() || "too many requests" };
  await connection.unary(LimitService.method.holdLimit, request, { timeoutMs: RESPONSE_TIMEOUT_MS });
}
