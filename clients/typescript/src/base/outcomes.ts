/** The errors that a handler throws to decide how its run ends. */

import { checkOptions, invalid } from "./arguments.js";
import { DELAY_MAX_MS, type Duration, toMs } from "./durations.js";
import { InvalidArgument } from "./errors.js";

export interface RetryOptions extends ErrorOptions {
  /** The minimum delay before the next attempt, up to 30 days. */
  after?: Duration;
  /** The text that `tenure explain` shows. */
  reason?: string;
}

export interface NotNowOptions extends RetryOptions {
  /** A shared limit to hold on all replicas for the same time, or null to hold none. */
  limit?: string | null;
  /** States that this attempt has had no effect yet. Without it, an at-most-once occurrence is held for review. */
  nothingDone?: boolean;
}

function delayOf({ after }: RetryOptions): number {
  const ms = toMs(after ?? 0, "after");
  if (ms <= DELAY_MAX_MS) return ms;
  throw invalid("after", `after must be at most 30 days, not ${after}. For later work, apply a job that runs once`);
}

/** Fails the attempt. The job is retried if it has attempts left, after its backoff or `after`, whichever is longer. */
export class Retry extends Error {
  override name = "Retry";
  readonly afterMs: number;

  constructor(options: RetryOptions = {}) {
    checkOptions(options, "Retry", { after: "any", reason: "string", cause: "any" });
    super(options.reason, options);
    this.afterMs = delayOf(options);
  }
}

/**
 * Defers the run without using up an attempt, for example after an HTTP 429. It starts again later, on any agent.
 *
 * If `cause` is a provider's error and `limit` is not set, the job's limit that is named after that provider is held.
 */
export class NotNow extends Error {
  override name = "NotNow";
  readonly afterMs: number;
  readonly limit: string | null | undefined;
  readonly nothingDone: boolean;

  constructor(options: NotNowOptions = {}) {
    const types = { after: "any", reason: "string", cause: "any", limit: "any", nothingDone: "boolean" } as const;
    checkOptions(options, "NotNow", types);
    super(options.reason, options);
    this.afterMs = delayOf(options);
    this.limit = options.limit;
    this.nothingDone = options.nothingDone ?? false;
    if (this.limit != null && (typeof this.limit !== "string" || !this.limit)) {
      throw new InvalidArgument("limit must be the name of a shared limit, or null to hold no limit");
    }
  }
}

/** Fails the occurrence without further attempts. Its group, if any, continues. */
export class Permanent extends Error {
  override name = "Permanent";
}

/** A `Permanent` that Tenure throws in the handler's place. Unlike the handler's own, it stops a group. */
export class FinalError extends Permanent {}
