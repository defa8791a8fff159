/** Finds the steps and effects that a handler starts and does not await, and the generators that it does not read. */

import { isPromise } from "node:util/types";
import { explainUnfinished, findUnfinished } from "../base/unfinished.js";
import { RequestLog } from "../session/records/observed-requests.js";
import { Waiter } from "./races.js";

/** A promise that notices `await`, which calls `then` on a subclass but not on a plain promise. */
class Watched<T> extends Promise<T> {
  static override readonly [Symbol.species] = Promise;
  onUse = (): void => {};
  /** Set while a step runs, to collect its waiters. */
  waiters: Waiter[] | undefined;

  // biome-ignore lint/suspicious/noThenProperty: this is a promise
  override then<A = T, B = never>(
    fulfilled?: ((value: T) => A | PromiseLike<A>) | null,
    rejected?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.onUse();
    if (!this.waiters) return super.then(fulfilled, rejected);
    const waiter = new Waiter();
    this.waiters.push(waiter);
    return waiter.follow(super.then()).then(fulfilled, rejected);
  }
}

interface Started {
  readonly description: string;
  /** The loss of a checkpoint costs only progress. */
  readonly kind: "step" | "effect" | "command" | "checkpoint";
  /** The call from which it was started. */
  readonly parent: object;
  /** Only a step has these. */
  readonly waiters: Waiter[];
  state: "running" | "done" | "failed";
  error?: unknown;
}

interface CallingRun {
  readonly callLog: { readonly current: object; readonly running: ReadonlySet<object> };
  readonly waits: { throwIfClosing(): void };
  readonly pending: ReadonlySet<unknown>;
  /** True if the run was aborted between two calls. */
  readonly isSuspended: boolean;
  throwIfEnded(): void;
  track<T>(work: Promise<T>): Promise<T>;
}

export class Calls {
  readonly unawaited = new Set<Started>();
  readonly running = new Set<Started>();
  /** The generators that steps have returned and nobody has started, with their errors. */
  readonly unread = new Map<object, string>();
  #hasHandlerReturned = false;

  constructor(private readonly attempt: CallingRun) {}

  /** True while a success would drop work. */
  get hasUnfinished(): boolean {
    return [...this.running].some((call) => call.kind !== "checkpoint");
  }

  /** True if all that still runs after the handler's return are steps that have lost a race, and steps inside them. */
  get hasOnlyLosers(): boolean {
    const { pending, callLog } = this.attempt;
    const isLoser = ({ parent, waiters }: Started) =>
      waiters.length > 0 && (callLog.running.has(parent) || waiters.every((each) => each.hasLostRace));
    return pending.size === this.running.size && [...this.running].every(isLoser);
  }

  get hasCommand(): boolean {
    return [...this.running].some((call) => call.kind === "command");
  }

  /** Notes that the handler has returned. Each running effect then counts as unawaited, even if it has a `then`. */
  noteReturn(): void {
    this.#hasHandlerReturned = true;
    for (const call of this.running) {
      if (call.kind === "effect") this.unawaited.add(call);
      for (const waiter of call.waiters) waiter.noteReturn();
    }
  }

  /**
   * Watches the generators in a step's result. Many SDKs stream through one, which the handler may still read. It is not
   * stored, so no replay takes its work for done.
   */
  noteStepResult(label: string, value: unknown): void {
    for (const work of findUnfinished(value)) {
      if (isPromise(work)) continue;
      const { next } = work as Iterator<unknown>;
      const read = (...args: [] | [unknown]): unknown => {
        this.unread.delete(work);
        return next.apply(work, args);
      };
      this.unread.set(work, explainUnfinished(`step ${label}`, work));
      Object.defineProperty(work, "next", { value: read, configurable: true, writable: true });
    }
  }

  /** Starts `work`, and delays the run's report for it. Its failure is never an unhandled rejection. */
  start<T>(description: string, work: () => Promise<T>, kind: Started["kind"]): Promise<T> {
    const call: Started = { description, kind, parent: this.attempt.callLog.current, waiters: [], state: "running" };
    const watched = new Watched<T>((resolve) => {
      this.attempt.waits.throwIfClosing();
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
    if (kind === "step") watched.waiters = call.waiters;
    const forget = (): void => {
      watched.waiters = undefined;
      this.running.delete(call);
    };
    void this.attempt.track(settled.then(forget));

    // Each call counts as unawaited until its `then` is called. `onUse` is set only now, to ignore the `then` above.
    this.unawaited.add(call);
    const isEffectAfterReturn = this.#hasHandlerReturned && kind === "effect";
    if (!isEffectAfterReturn) watched.onUse = () => void this.unawaited.delete(call);
    return watched;
  }
}
