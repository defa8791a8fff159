/** Knows the objects that several runs of this process use. JavaScript cannot show what a module or a closure holds. */

import { isContainer } from "../../base/containers.js";
import { Snapshot } from "./snapshots.js";

const SEVERAL = Symbol("several runs");
const users = new WeakMap<object, symbol>();

/** Notes that a run uses a container. Returns false if any other has. */
export function claim(container: object, run: symbol): boolean {
  const user = users.get(container);
  const isOwn = user === undefined || user === run;
  users.set(container, isOwn ? run : SEVERAL);
  return isOwn;
}

/** Notes values that exist outside of any run. */
export function share(values: unknown[]): void {
  for (const { container } of new Snapshot(values.filter(isContainer)).visits.values()) users.set(container, SEVERAL);
}
