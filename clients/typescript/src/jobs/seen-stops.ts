/**
 * Remembers which code has seen that its run must stop. Such code may have left work out, so its return is no success.
 *
 * Code sees a stop if `valid` is false, if it gets `RunEnded`, if it reads the aborted signal, or if its listener is
 * called. That counts for the handler, and for the steps, effects and idempotent functions around that code.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { getEventListeners, setMaxListeners } from "node:events";
import { inspect } from "node:util";
import { Indefinite, RunEnded } from "../base/errors.js";

/** One call of a user's function. */
export interface Invocation {
  readonly isStep: boolean;
  hasSeen?: boolean;
  /** True once its outcome is final. `fetch` and many SDKs never remove their listeners, which then stop nothing. */
  isSettled?: boolean;
}

/** The invocations around the calling code, outermost first. */
const invocations = new AsyncLocalStorage<readonly Invocation[]>();
const owners = new WeakMap<AbortSignal, SeenStops>();
const combine = AbortSignal.any;
// A combined signal does not listen to its sources, so nothing else would show who observes it.
AbortSignal.any = (signals) => {
  const sources = [...signals];
  const combined = combine.call(AbortSignal, sources);
  for (const owner of new Set(sources.map((each) => owners.get(each)))) owner?.watch(combined);
  return combined;
};

export class SeenStops {
  hasAny = false;
  #isCallingListeners = false;
  readonly #controller = new AbortController();
  readonly #signals: WeakRef<AbortSignal>[] = [];
  readonly #listeners = new WeakMap<object, readonly Invocation[]>();
  readonly #running = new Set<Invocation>();
  /** The handler's signal. Tenure itself uses the attempt's, whose reads do not count. */
  readonly signal: AbortSignal = this.#controller.signal;

  constructor(private readonly run: { readonly cause: string | undefined }) {
    setMaxListeners(0, this.signal); // A handler may pass it to any number of calls at once.
    this.watch(this.signal);
  }

  /** Records an answer that the calling code gets, and returns it. */
  note(isStop: boolean, enclosing = findEnclosing()): boolean {
    if (!isStop) return false;
    // A flag can pass the stop on to any step, which is safe to repeat. An effect would be in doubt.
    this.noteError(enclosing.length ? enclosing : [...this.#running].filter((each) => each.isStep));
    return true;
  }

  /** Records that a stop fails one of the calling code's calls. The functions beside it can still finish. */
  noteError(affected = findEnclosing()): void {
    this.hasAny = true;
    for (const each of affected) each.hasSeen = true;
  }

  abort(reason: unknown): void {
    for (const signal of this.#signals.splice(0).map((each) => each.deref())) {
      if (!signal || isAborted(signal)) continue;
      for (const listener of getEventListeners(signal, "abort")) {
        const enclosing = this.#listeners.get(listener) ?? [];
        this.note(!enclosing.at(-1)?.isSettled, enclosing);
      }
    }
    this.#isCallingListeners = true; // They are accounted for, whatever they read.
    this.#controller.abort(reason);
    this.#isCallingListeners = false;
  }

  /** Calls a user's function, and throws if it returns after it has seen a stop. Nobody knows how much it has done. */
  async call<T>(work: () => T | PromiseLike<T>, invocation: Invocation = { isStep: false }): Promise<T> {
    this.#running.add(invocation);
    try {
      const value = await invocations.run([...findEnclosing(), invocation], work);
      if (!invocation.hasSeen) return value;
      throw invocation.isStep
        ? this.explainReturn("a step")
        : new Indefinite(this.explainReturn("the function").message);
    } finally {
      this.#running.delete(invocation);
      invocation.isSettled = !invocation.isStep; // A step may return a stream that is still open.
    }
  }

  explainReturn(who: string): RunEnded {
    const cause = this.run.cause ?? "the run was no longer valid";
    const message = `${who} returned after it saw a stop (${cause}), so its work counts as unfinished`;
    return new RunEnded(message, { reason: "RUN_INTERRUPTED" });
  }

  /** Makes a signal that aborts with the handler's report who observes it. */
  watch(signal: AbortSignal): void {
    owners.set(signal, this);
    this.#signals.push(new WeakRef(signal));
    const read = (name: "aborted" | "reason") => {
      this.note(isAborted(this.signal) && !this.#isCallingListeners);
      return Reflect.get(AbortSignal.prototype, name, signal);
    };
    const throwIfAborted = (): void => {
      if (read("aborted")) throw read("reason");
    };
    const listen: AbortSignal["addEventListener"] = (...args: Parameters<AbortSignal["addEventListener"]>) => {
      if (args[1]) this.#listeners.set(args[1], findEnclosing());
      EventTarget.prototype.addEventListener.apply(signal, args);
    };
    Object.defineProperties(signal, {
      aborted: { get: () => read("aborted"), configurable: true },
      reason: { get: () => read("reason"), configurable: true },
      throwIfAborted: { value: throwIfAborted, configurable: true, writable: true },
      addEventListener: { value: listen, configurable: true, writable: true },
      [inspect.custom]: { value: () => `AbortSignal { aborted: ${isAborted(signal)} }`, configurable: true },
    });
  }
}

function findEnclosing(): readonly Invocation[] {
  return invocations.getStore() ?? [];
}

function isAborted(signal: AbortSignal): boolean {
  return Reflect.get(AbortSignal.prototype, "aborted", signal);
}
