/**
 * Limits how many unary calls of one method a client sends at once.
 *
 * A sidecar accepts calls one at a time, and cannot see or reject those that wait inside gRPC. So they wait here instead.
 * A waiting call's timeout restarts whenever an earlier call is answered. A long queue therefore fails no call while it
 * moves, and an outage still fails all of them within their timeouts.
 */

import { now } from "../../base/clock.js";
import type { Failure } from "./failures.js";
import { CALL_CLASSES } from "./generated/classes.js";

const CALLS_MAX = 16;
/** Calls on the stream share log entries, so more are sent at once. Their responses must still fit its send buffer. */
const STREAM_CALLS_MAX = 64;

export const isQueued = (method: string): boolean =>
  CALL_CLASSES[method] === "bulk" || CALL_CLASSES[method] === "listing";

/** The calls of one method, in order of arrival. */
export class CallQueue {
  /** The failure of the latest try, if it got no answer. */
  problem: Failure | undefined;
  #free: number;
  #answeredAt = Number.NEGATIVE_INFINITY;
  readonly #waiting = new Set<() => void>();

  constructor(isOnStream = false) {
    this.#free = isOnStream ? STREAM_CALLS_MAX : CALLS_MAX;
  }

  /** Waits for a turn, and returns the call's remaining time. It must then `leave`, unless that time is 0. */
  async enter(timeoutMs: number, signal: AbortSignal): Promise<number> {
    if (this.#free) {
      this.#free -= 1;
      return timeoutMs;
    }
    const startedAt = now();
    const leftMs = () => Math.ceil(Math.max(startedAt, this.#answeredAt) + timeoutMs - now());
    const hasTurn = await new Promise<boolean>((resolve) => {
      const finish = (isGranted: boolean): void => {
        clearTimeout(timer);
        this.#waiting.delete(grant);
        resolve(isGranted);
      };
      const grant = () => finish(true);
      const check = (): void => {
        if (leftMs() > 0) timer = setTimeout(check, leftMs());
        else finish(false);
      };
      let timer = setTimeout(check, timeoutMs);
      signal.addEventListener("abort", () => finish(false));
      this.#waiting.add(grant);
    });
    // With almost no time left, sending would only turn a definite error into an unknown outcome.
    const left = leftMs();
    if (hasTurn && left >= timeoutMs / 10) return left;
    if (hasTurn) this.leave();
    return 0;
  }

  noteAnswer(): void {
    this.#answeredAt = now();
    this.problem = undefined;
  }

  leave(): void {
    const [next] = this.#waiting;
    if (next) next();
    else this.#free += 1;
  }
}
