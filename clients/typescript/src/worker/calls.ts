/** Finds the steps and effects that a handler starts and does not await. */

import type { Attempt } from "./attempt.js";

/** A promise that notices `await`, which calls `then` on a subclass but not on a plain promise. */
class Watched<T> extends Promise<T> {
  static override readonly [Symbol.species] = Promise;
  onUse = (): void => {};

  // biome-ignore lint/suspicious/noThenProperty: this is a promise
  override then<A = T, B = never>(
    fulfilled?: ((value: T) => A | PromiseLike<A>) | null,
    rejected?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.onUse();
    return super.then(fulfilled, rejected);
  }
}

export interface Unawaited {
  readonly description: string;
  /** False for a checkpoint, whose loss costs only progress. */
  readonly essential: boolean;
  state: "running" | "done" | "failed";
  error?: unknown;
}

export class Calls {
  readonly unawaited = new Set<Unawaited>();

  constructor(private readonly attempt: Attempt) {}

  /** Starts `work`, and delays the run's report for it. Its failure is never an unhandled rejection. */
  start<T>(description: string, work: () => Promise<T>, essential = true): Promise<T> {
    const call: Unawaited = { description, essential, state: "running" };
    const watched = new Watched<T>((resolve) => resolve(work()));
    const settled = watched.then(
      () => Object.assign(call, { state: "done" }),
      (error) => Object.assign(call, { state: "failed", error }),
    );
    void this.attempt.track(settled);
    this.unawaited.add(call);
    watched.onUse = () => void this.unawaited.delete(call);
    return watched;
  }
}
