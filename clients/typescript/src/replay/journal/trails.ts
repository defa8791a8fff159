/**
 * Follows each task of a handler from call to call, so that identical steps return to the tasks that made them.
 *
 * JavaScript has no tasks, so two facts stand for one. Each outcome has a turn of the event loop to itself, and is the
 * *cause* of the calls that start in it. A plain `await`, such as of a timer, ends that turn. So each call also leaves
 * itself in its caller's async context, where the next call finds it. A place only breaks ties, and is no part of a key.
 *
 * A *moment* is one such turn. Calls in the same moment were started together, as by `Promise.all`.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Entry } from "./entries.js";

/** How many of its task's earlier calls are searched for the predecessor of a call. */
const LOOK_BACK_MAX = 1_000;

const lastStarted = new AsyncLocalStorage<Trail | undefined>();
/** Lasts until the queue of microtasks is empty. */
let moment: { cause: Trail | undefined } | undefined;

/** Calls a handler, which inherits no call and leaves none in the worker's context. */
export function startTrail<T>(handler: () => T): T {
  return lastStarted.run(undefined, handler);
}

/** The place of one call. Create it before the call's first `await`, while the caller's context is still current. */
export class Trail {
  entry: Entry | undefined;
  /** True if a plain `await` may have delayed the call, so that nothing shows when it comes in a replay. */
  readonly isLate: boolean;
  /** True if the call, or one that has led to it, failed in an earlier attempt. */
  isRetry: boolean;
  /** The call whose outcome the task got last. */
  readonly before: Trail | undefined;
  readonly #previous: Trail | undefined;
  readonly #moment = moment ?? openMoment(undefined);
  #hasEnded = false;

  /** `scope` stands for the handler, or for one invocation of the function of `parent`. */
  constructor(
    private readonly scope: object,
    private readonly parent: Trail | undefined,
    /** From `digestSite`. It changes with most deploys. */
    readonly site: string,
  ) {
    const inScope = (trail: Trail | undefined) => (trail?.scope === scope ? trail : undefined);
    const cause = inScope(this.#moment.cause);
    const previous = inScope(lastStarted.getStore());
    this.#previous = previous;
    // A previous call that still runs was started beside this one, so both follow the same outcome.
    if (cause) this.before = cause;
    else if (previous) this.before = previous.#hasEnded ? previous : previous.before;
    const startsWithPrevious = previous !== undefined && previous.#moment === this.#moment;
    this.isLate = !cause && !startsWithPrevious;
    this.isRetry = (this.before ?? parent)?.isRetry ?? false;
    lastStarted.enterWith(this);
  }

  /** The label of the call before this one, or ">" and that of the enclosing call. */
  get after(): string {
    if (this.before?.entry) return this.before.entry.label;
    return this.parent ? `>${this.parent.entry?.label}` : "";
  }

  /** The label of the call that the caller's context started last. This call never starts without that one. */
  get task(): string {
    return (this.#previous ?? this.parent)?.entry?.label ?? "";
  }

  /** Yields this call, and those that have led to it. */
  *walkBack(): Generator<Trail> {
    let each: Trail | undefined = this;
    for (let count = 0; each && count < LOOK_BACK_MAX; count++) {
      yield each;
      each = each.before ?? each.parent;
    }
  }

  /** Notes that the caller gets the outcome in this turn of the event loop. */
  end(): void {
    this.#hasEnded = true;
    openMoment(this);
  }
}

/** Starts a period in which new calls count as caused by `cause`. It ends with the queue of microtasks. */
function openMoment(cause: Trail | undefined): { cause: Trail | undefined } {
  const opened = { cause };
  const close = (): void => {
    if (moment === opened) moment = undefined;
  };
  // A tick that a microtask has scheduled runs after all microtasks, including later ones.
  void Promise.resolve().then(() => process.nextTick(close));
  moment = opened;
  return opened;
}
