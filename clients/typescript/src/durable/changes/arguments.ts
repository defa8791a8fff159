/** Finds a step that changes its arguments or `this`. A replay skips its function, and with it those changes. */

import { publicParts, readContent, sizeOf } from "./containers.js";
import { Snapshot, type Visit } from "./snapshots.js";
import { Unrestored } from "./unrestored.js";

/** Every step pays for this check, which only leads to a warning. */
const VALUES_MAX = 2_000;
/** Makes `publicParts` treat names that start with "_" as private, even in plain data. */
const AS_ROOT = true;

/** Stored as the changes of a step outside a loop, so that a replay names its private or secret change. */
export const OMITTED = '{"occurrence":"","token":0}';

type Change = "public" | "omitted" | undefined;

/** Returns a function that tells how `given` has changed since, other than in what a replay brings back. */
export function watchArguments(given: readonly unknown[]): (result: unknown, roots?: readonly object[]) => Change {
  const before = new Snapshot([given], VALUES_MAX);
  const unrestored = new Unrestored(before);
  return (result, roots = []) => {
    const { lost, hasOmitted } = unrestored.compare();
    const otherwise = hasOmitted ? "omitted" : undefined;
    const changed = [...lost, ...before.listChanged().filter(hasPublicChange)];
    if (!changed.length) return otherwise;
    // A replay brings back the step's result, and the loop's state in `roots`.
    const restored = new Snapshot([...roots, [result]]);
    return changed.some((each) => !restored.visits.has(each.container)) ? "public" : otherwise;
  };
}

/** Returns whether a changed container differs in more than its private fields, credentials and clients. */
function hasPublicChange({ container, content }: Visit): boolean {
  if (!content) return true; // It was too large to copy, and its size has changed.
  const before = publicParts(container, content, AS_ROOT);
  const after = publicParts(container, readContent(container), AS_ROOT);
  // A part that was replaced with a client is no longer public, but it was not deleted.
  const hasShrunk = sizeOf(container) < content.size;
  const hasFewerPublicParts = after.size < before.size;
  if (hasShrunk && hasFewerPublicParts) return true;
  return [...after].some(([key, value]) => !Object.is(before.get(key), value));
}
