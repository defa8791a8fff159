/**
 * Tells a step that has lost a race from one whose task the handler has forgotten, as in `items.forEach(async ...)`.
 *
 * Both are awaited, and both still run when the handler returns. But the forgotten task may go on to an effect, which
 * a success must not drop. V8's async stack lists the functions that wait for a promise. If it has once led from a step
 * to the handler, and the handler has returned without that step, the step has lost a race. Otherwise, also if the
 * stack is cut short, the run waits for the step.
 */

const FRAMES_MAX = 64;

/** Calls a handler or the function of a step, and appears in the async stack of whatever that awaits. */
export async function awaitUserFunction<T>(work: () => T | PromiseLike<T>): Promise<T> {
  return await work();
}

/** One `await` or `then` on a running step. Its stacks are formatted only if they are read. */
export class Waiter {
  #atStart: Error | undefined;
  #atReturn: Error | undefined;
  #hasHandlerReturned = false;
  #wake = (): void => {};

  /** Passes `work` on. Only the code of an async function can see who waits for that function. */
  async follow<T>(work: Promise<T>): Promise<T> {
    const woken = new Promise<void>((resolve) => (this.#wake = () => resolve()));
    work.then(this.#wake, this.#wake);
    // The waiter's callers attach to their promises in the next microtask.
    await undefined;
    await undefined;
    this.#atStart = captureAsyncStack();
    await woken;
    if (this.#hasHandlerReturned) this.#atReturn = captureAsyncStack();
    return await work;
  }

  noteReturn(): void {
    this.#hasHandlerReturned = true;
    this.#wake();
  }

  get hasLostRace(): boolean {
    if (!this.#atReturn || !String(this.#atStart?.stack).includes(awaitUserFunction.name)) return false;
    // The stack now ends where the step was left behind. `Promise.all` does that too, after another task's error.
    return !/Promise\.all\b.*$/.test(String(this.#atReturn.stack).trimEnd());
  }
}

function captureAsyncStack(): Error {
  const { stackTraceLimit } = Error;
  Reflect.set(Error, "stackTraceLimit", FRAMES_MAX);
  const error = new Error();
  Reflect.set(Error, "stackTraceLimit", stackTraceLimit);
  return error;
}
