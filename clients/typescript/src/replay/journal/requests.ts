/**
 * Finds the effects that have followed a recorded model request which this attempt has not reached.
 *
 * A request is its own identity, so one that has changed is simply a new step, with a new answer. The effects that rested
 * on the old answer are then in the same position as those after a lost step (path.ts).
 */

import type { Entry } from "./entries.js";
import type { Journal } from "./journal.js";

/** The calls are given by their ids. */
export class UnreachedRequests {
  readonly ofLastAttempt = new Set<string>();
  /** In the journal's order. */
  readonly #requests = new Map<string, Readonly<Entry>>();
  readonly #calls = new Map<string, Readonly<Entry>>();

  expect(journal: Journal): void {
    for (const entry of journal.recorded.values()) {
      this.#calls.set(entry.call, entry);
      if (!entry.answered || this.#requests.has(entry.call)) continue;
      this.#requests.set(entry.call, entry);
      if (entry.token === journal.lastPage?.token) this.ofLastAttempt.add(entry.call);
    }
  }

  reach(request: string): void {
    this.ofLastAttempt.delete(request);
    this.#requests.delete(request);
  }

  /** Returns whether one was answered before the effect. An effect without an entry came after the last page. */
  precede(effect: string): boolean {
    const [first] = this.#requests.values();
    const entry = this.#calls.get(effect);
    if (!first || !entry) return first !== undefined;
    return first.token === entry.token ? first.ended < entry.started : first.token > entry.token;
  }
}
