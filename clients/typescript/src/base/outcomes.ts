/** The errors that a handler throws to decide how its run ends. */

import { checkOptions } from "./arguments.js";
import { type Duration, toMs } from "./durations.js";
import { InvalidArgument } from "./errors.js";

export interface RetryOptions extends ErrorOptions {
  /** The minimum delay before the next attempt. */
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

/** Fails the attempt. The job is retried if it has attempts left, after its backoff or `after`, whichever is longer. */
export class Retry extends Error {
  override name = "Retry";
  readonly afterMs: number;

  constructor(options: RetryOptions = {}) {
    checkOptions(options, "Retry", { after: "any", reason: "string", cause: "any" });
    super(options.reason, options);
    this.afterMs = toMs(options.after ?? 0, "after");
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
    this.afterMs = toMs(options.after ?? 0, "after");
    this.limit = options.limit;
    this.nothingDone = options.nothingDone ?? false;
    if (this.limit != null && (typeof this.limit !== "string" || !this.limit)) {
      throw new InvalidArgument("limit must be the name of a shared limit, or null to hold no limit");
    }
  }
}

/** Fails the occurrence without further attempts. */
export class Permanent extends Error {
  override name = "Permanent";
}
