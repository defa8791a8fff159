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

export class SeenStops {
  hasAny = false;
  #isCallingListeners = false;
  readonly #controller = new AbortController();
  readonly #listeners = new WeakMap<object, readonly Invocation[]>();
  readonly #running = new Set<Invocation>();
  /** The handler's signal. Tenure itself uses the attempt's, whose reads do not count. */
  readonly signal: AbortSignal = this.#controller.signal;

  constructor(private readonly run: { readonly cause: string | undefined }) {
    setMaxListeners(0, this.signal); // A handler may pass it to any number of calls at once.
    this.#watch(this.signal);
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
    if (isAborted(this.signal)) return;
    for (const listener of getEventListeners(this.signal, "abort")) {
      const enclosing = this.#listeners.get(listener) ?? [];
      this.note(!enclosing.at(-1)?.isSettled, enclosing);
    }
    for (const combined of listCombined(this.signal).filter((each) => !isAborted(each))) {
      // Nothing shows who has added such a listener, so it counts for every running function.
      this.note(getEventListeners(combined, "abort").length > 0, [...this.#running]);
      this.#watch(combined);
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
  #watch(signal: AbortSignal): void {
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

/** Returns the signals that `AbortSignal.any` has made of this one. They add no listener, and Node has no API for it. */
function listCombined(signal: AbortSignal): AbortSignal[] {
  const key = Object.getOwnPropertySymbols(signal).find((each) => each.description === "kDependantSignals");
  const references: Iterable<WeakRef<AbortSignal>> = (key && Reflect.get(signal, key)) ?? [];
  return [...references].flatMap((each) => each.deref() ?? []);
}

function isAborted(signal: AbortSignal): boolean {
  return Reflect.get(AbortSignal.prototype, "aborted", signal);
}
