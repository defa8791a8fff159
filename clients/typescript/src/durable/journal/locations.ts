/**
 * Follows each task of a handler from call to call, so that identical steps return to the tasks that made them.
 *
 * JavaScript has no tasks, so two facts stand for one. Each outcome has an iteration of the event loop to itself, and
 * is the *cause* of the calls that start in it. A plain `await`, such as of a timer, ends that iteration. So each call
 * also leaves itself in its caller's async context, where the next call finds it. A place only breaks ties, and is no
 * part of a key.
 *
 * A *moment* is one such iteration. Calls in the same moment were started together, as by `Promise.all`.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Site } from "../../base/stacks.js";
import type { Entry } from "./entries.js";

/** How many of its task's earlier calls are searched for the predecessor of a call. */
const LOOK_BACK_MAX = 1_000;

const lastStarted = new AsyncLocalStorage<TaskLocation | undefined>();
/** Lasts until the queue of microtasks is empty. */
let moment: { cause: TaskLocation | undefined } | undefined;

/** The place of one call. Create it before the call's first `await`, while the caller's context is still current. */
export class TaskLocation {
  entry: Entry | undefined;
  /** True if a plain `await` may have delayed the call, so that nothing shows when it comes in a replay. */
  readonly isLate: boolean;
  /** True if the call, or one that has led to it, failed in an earlier attempt. */
  isRetry: boolean;
  /** How many errors of unfinished calls had been thrown when its task last continued a batch (unfinished-calls.ts). */
  passedErrors: number;
  /** The call whose outcome this call follows. In `await a(); b(); c()`, that is `a` for both `b` and `c`. */
  readonly predecessor: TaskLocation | undefined;
  /** The call that the same task started last, even if it still runs. In that example, it is `b` for `c`. */
  readonly lastStartedInTask: TaskLocation | undefined;
  readonly #moment = moment ?? openMoment(undefined);
  #hasEnded = false;

  /** `scope` stands for the handler, or for one invocation of the function of `parent`. */
  constructor(
    private readonly scope: object,
    private readonly parent: TaskLocation | undefined,
    /** From `digestSite`. It changes with most deploys. */
    readonly site: string,
    readonly stack?: Site,
  ) {
    const inScope = (location: TaskLocation | undefined) => (location?.scope === scope ? location : undefined);
    const cause = inScope(this.#moment.cause);
    const last = inScope(lastStarted.getStore());
    this.lastStartedInTask = last;
    this.predecessor = cause ?? last?.latestEnded;
    const startsTogetherWithLast = last !== undefined && last.#moment === this.#moment;
    this.isLate = !cause && !startsTogetherWithLast;
    this.isRetry = (this.predecessor ?? parent)?.isRetry ?? false;
    this.passedErrors = (this.predecessor ?? parent)?.passedErrors ?? 0;
    lastStarted.enterWith(this);
  }

  /** The digest of the source line that makes the call. */
  get line(): string {
    return this.site.slice(0, this.site.indexOf("."));
  }

  /** This call once it has ended. Until then, a new call runs beside it, and shares its predecessor. */
  private get latestEnded(): TaskLocation | undefined {
    return this.#hasEnded ? this : this.predecessor;
  }

  /** The value for `Entry.after`. The first call inside another call has ">" and the label of that enclosing call. */
  get predecessorLabel(): string {
    if (this.predecessor?.entry) return this.predecessor.entry.label;
    return this.parent ? `>${this.parent.entry?.label}` : "";
  }

  /** The value for `Entry.task`: the label of the call that always starts before this one, or "". */
  get prerequisiteLabel(): string {
    const prerequisite = this.lastStartedInTask ?? this.parent;
    return prerequisite?.entry?.label ?? "";
  }

  /** Yields this call, and those that have led to it. */
  *walkBack(): Generator<TaskLocation> {
    let each: TaskLocation | undefined = this;
    for (let count = 0; each && count < LOOK_BACK_MAX; count++) {
      yield each;
      each = each.predecessor ?? each.parent;
    }
  }

  /** Notes that the caller gets the outcome in this iteration of the event loop. */
  end(): void {
    this.#hasEnded = true;
    openMoment(this);
  }
}

/** Starts a period in which new calls count as caused by `cause`. It ends with the queue of microtasks. */
function openMoment(cause: TaskLocation | undefined): { cause: TaskLocation | undefined } {
  const opened = { cause };
  const close = (): void => {
    if (moment === opened) moment = undefined;
  };
  // A tick that a microtask has scheduled runs after all microtasks, including later ones.
  void Promise.resolve().then(() => process.nextTick(close));
  moment = opened;
  return opened;
}
