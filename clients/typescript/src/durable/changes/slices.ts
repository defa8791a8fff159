/**
 * Tells a call when its own code starts and stops running, so that parallel tools know which changes are theirs.
 *
 * A *slice* is a stretch in which only one call's code runs. It lasts until a callback of another async context starts.
 * The hook that shows this is on only while a call with state is running. A proxy around the state would break
 * `#private` fields, `structuredClone` and `===`.
 */

import { AsyncLocalStorage, createHook } from "node:async_hooks";

/** No method may throw, because an error in a hook ends the process. */
export interface Owner {
  startSlice(): void;
  endSlice(): void;
}

const owners = new AsyncLocalStorage<Owner | undefined>();
/** The owners of the callbacks on the stack. */
const stack: (Owner | undefined)[] = [];
let active: Owner | undefined;
let observers = 0;

const hook = createHook({
  before() {
    stack.push(owners.getStore());
    switchTo(stack.at(-1));
  },
  after() {
    stack.pop();
    if (stack.length) switchTo(stack.at(-1));
  },
});

/** Gives `owner` the slices of `work`, and of everything that it starts. */
export async function observe<T>(owner: Owner, work: () => T | PromiseLike<T>): Promise<T> {
  observers += 1;
  if (observers === 1) hook.enable();
  try {
    // A lazy promise starts its work in `then`, which must be called in the owner's context too.
    return await owners.run(owner, () => inSlice(owner, async () => await work()));
  } finally {
    observers -= 1;
    if (observers === 0) {
      hook.disable();
      stack.length = 0;
      switchTo(undefined);
    }
  }
}

/** Runs `work` as a slice of its own. */
export function inSlice<T>(owner: Owner | undefined, work: () => T): T {
  const outer = active;
  stack.push(owner);
  switchTo(undefined); // This ends the present slice even if it has the same owner.
  switchTo(owner);
  try {
    return work();
  } finally {
    stack.pop();
    switchTo(undefined);
    switchTo(outer);
  }
}

function switchTo(next: Owner | undefined): void {
  if (next === active) return;
  active?.endSlice();
  active = next;
  active?.startSlice();
}
