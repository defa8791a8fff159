/** Finds a step that changes its arguments or `this`. A replay skips its function, and with it those changes. */

import { publicParts, readContent, sizeOf } from "./containers.js";
import { Snapshot, type Visit } from "./snapshots.js";

/** Every step pays for this check, which only leads to a warning. */
const VALUES_MAX = 2_000;

/** Returns a function that tells whether `given` has changed since, other than in what a replay brings back. */
export function watchArguments(given: readonly unknown[]): (result: unknown, roots?: readonly object[]) => boolean {
  const before = new Snapshot([given], VALUES_MAX);
  return (result, roots = []) => {
    const changed = before.listChanged().filter(hasPublicChange);
    if (!changed.length) return false;
    // A replay brings back the step's result, and the loop's state in `roots`.
    const restored = new Snapshot([...roots, [result]]);
    return changed.some((each) => !restored.visits.has(each.container));
  };
}

/** Returns whether a changed container differs in more than its private fields, credentials and clients. */
function hasPublicChange({ container, content }: Visit): boolean {
  if (!content) return true; // It was too large to copy, and its size has changed.
  const before = publicParts(container, content, true);
  const after = publicParts(container, readContent(container), true);
  const hasLostPart = sizeOf(container) < content.size && after.size < before.size;
  return hasLostPart || [...after].some(([key, value]) => !Object.is(before.get(key), value));
}
