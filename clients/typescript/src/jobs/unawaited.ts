/** Finds the steps and effects that a handler starts and does not await. */

import { RequestLog } from "../session/records/observed-requests.js";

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

interface Started {
  readonly description: string;
  /** "step" and "effect" stand for the wrapped functions. The loss of a checkpoint costs only progress. */
  readonly kind: "step" | "effect" | "command" | "method" | "checkpoint";
  state: "running" | "done" | "failed";
  error?: unknown;
}

interface CallingRun {
  /** True if the run was aborted between two calls. */
  readonly isSuspended: boolean;
  throwIfEnded(): void;
  track<T>(work: Promise<T>): Promise<T>;
}

export class Calls {
  readonly unawaited = new Set<Started>();
  readonly running = new Set<Started>();
  #hasHandlerReturned = false;

  constructor(private readonly attempt: CallingRun) {}

  /** True while a success would drop work: a call that nothing has awaited, or one of a wrapped function. */
  get hasUnfinished(): boolean {
    return [...this.running].some((call) => {
      if (call.kind === "method") return this.unawaited.has(call);
      return call.kind !== "checkpoint";
    });
  }

  get hasCommand(): boolean {
    return [...this.running].some((call) => call.kind === "command");
  }

  /** Notes that the handler has returned. Each running effect then counts as unawaited, even if it has a `then`. */
  noteReturn(): void {
    this.#hasHandlerReturned = true;
    for (const call of this.running) if (call.kind === "effect") this.unawaited.add(call);
  }

  /** Starts `work`, and delays the run's report for it. Its failure is never an unhandled rejection. */
  start<T>(description: string, work: () => Promise<T>, kind: Started["kind"] = "method"): Promise<T> {
    const call: Started = { description, kind, state: "running" };
    const watched = new Watched<T>((resolve) => {
      // A later attempt would continue after this checkpoint, and skip the call before which this one has stopped.
      if (kind === "checkpoint" && this.attempt.isSuspended) this.attempt.throwIfEnded();
      if (kind === "command") RequestLog.noteCommand();
      resolve(work());
    });
    const settled = watched.then(
      () => Object.assign(call, { state: "done" }),
      (error) => Object.assign(call, { state: "failed", error }),
    );
    this.running.add(call);
    void this.attempt.track(settled.then(() => this.running.delete(call)));

    // Each call counts as unawaited until its `then` is called. `onUse` is set only now, to ignore the `then` above.
    this.unawaited.add(call);
    const isEffectAfterReturn = this.#hasHandlerReturned && kind === "effect";
    if (!isEffectAfterReturn) watched.onUse = () => void this.unawaited.delete(call);
    return watched;
  }
}
