/** Counts the terms of a leader that have failed, or have returned at once, and its rejected campaigns, in a row. */

import { TermEnd } from "../base/generated/tenure/v1/election_pb.js";

const BACKOFF_MS = 1_000;
const BACKOFF_MAX_MS = 30_000;
/** A term that has worked for this long starts the count of failures over. */
const HEALTHY_MS = 60_000;
const AT_ONCE_MS = 1_000;
const WARN_AT_RETURNS = 3;

export class TermStreaks {
  #failures = 0;
  #quickReturns = 0;
  #rejections = 0;

  add(end: TermEnd, durationMs: number): void {
    this.#rejections = 0;
    if (end === TermEnd.RETURNED || durationMs >= HEALTHY_MS) this.#failures = 0;
    if (end === TermEnd.FAILED || end === TermEnd.STALLED) this.#failures += 1;
    this.#quickReturns = end === TermEnd.RETURNED && durationMs < AT_ONCE_MS ? this.#quickReturns + 1 : 0;
  }

  addRejection(): void {
    this.#rejections += 1;
  }

  get keepsReturning(): boolean {
    return this.#quickReturns >= WARN_AT_RETURNS;
  }

  /** Returns the delay before the next campaign. The term's length counts towards it, but a second always remains. */
  backoffMs(termMs = 0): number {
    const shortestMs = BACKOFF_MS * (1 + Math.random() / 5);
    const fullMs = Math.min(shortestMs * 2 ** Math.max(this.#failures + this.#rejections - 1, 0), BACKOFF_MAX_MS);
    return Math.max(fullMs - termMs, shortestMs);
  }
}
