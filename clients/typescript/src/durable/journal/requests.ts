/**
 * Finds the effects that have followed a recorded model request which this attempt has not reached.
 *
 * A request is its own identity, so one that has changed is simply a new step, with a new answer. The effects that rested
 * on the old answer are then in the same position as those after a lost step (decisions.ts).
 */

import type { Entry } from "./entries.js";

/** The calls are given by their ids. */
export class UnreachedRequests {
  readonly ofLastAttempt = new Set<string>();
  /** In the journal's order. */
  readonly #requests = new Map<string, Readonly<Entry>>();
  readonly #calls = new Map<string, Readonly<Entry>>();

  /** Reads the journal's entries. `lastToken` is that of the run that wrote its last page. */
  expect(recorded: Iterable<Readonly<Entry>>, lastToken: number | undefined): void {
    for (const entry of recorded) {
      this.#calls.set(entry.call, entry);
      if (!entry.answered || this.#requests.has(entry.call)) continue;
      this.#requests.set(entry.call, entry);
      if (entry.token === lastToken) this.ofLastAttempt.add(entry.call);
    }
  }

  reach(request: string): void {
    this.ofLastAttempt.delete(request);
    this.#requests.delete(request);
  }

  /**
   * Returns whether an unreached request was answered before the effect. An effect without an entry came after the last
   * page.
   */
  precede(effect: string): boolean {
    const [first] = this.#requests.values();
    const entry = this.#calls.get(effect);
    if (!first) return false;
    if (!entry) return true;
    if (first.token === entry.token) return first.ended < entry.started;
    // An entry has the token of the last attempt that reached it. A newer attempt has reached only the earlier call.
    return first.token > entry.token;
  }
}
