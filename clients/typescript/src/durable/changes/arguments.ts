/** Finds a call that changes its arguments or `this`. A replay skips its function, and with it those changes. */

import { isCollection, publicParts, readContent, sizeOf } from "./containers.js";
import { digestField, fieldOf, followPath, listChangedFields } from "./fields.js";
import type { Key, Omission } from "./patches.js";
import { Snapshot, type Visit } from "./snapshots.js";
import { Unrestored } from "./unrestored.js";

/** Every step pays for this check, so it covers only the outer parts of large arguments. */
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
    const { lost, omitted } = unrestored.compare();
    const otherwise = omitted.length ? "omitted" : undefined;
    const changed = [...lost.map(([holder]) => holder), ...before.listChanged().filter(hasPublicChange)];
    if (!changed.length) return otherwise;
    // A replay brings back the step's result, and the loop's state in `roots`.
    const restored = new Snapshot([...roots, [result]]);
    return changed.some((each) => !restored.visits.has(each.container)) ? "public" : otherwise;
  };
}

/**
 * Like `watchArguments`, but lists the changed fields. Returning a changed argument excuses nothing here: a replay
 * returns a copy, and the caller may go on with its own object.
 */
export function watchFields(given: readonly unknown[]): (roots: readonly object[]) => Omission[] {
  const before = new Snapshot([given], VALUES_MAX);
  const unrestored = new Unrestored(before);
  return (roots) => {
    const { lost, omitted } = unrestored.compare();
    const hidden = [...omitted, ...lost.map((each) => fieldOf(...each))];
    const changed = before.listChanged();
    if (!hidden.length && !changed.length) return [];
    // The changes to a loop's context are recorded, also where that is an argument.
    const { visits } = new Snapshot(roots);
    const own = changed.filter((each) => !visits.has(each.container));
    const ownHidden = hidden.filter((path) => !visits.has(followPath([given], path.slice(0, -1)).at(-1)));
    const describe = ([, ...path]: Key[]): Omission => ({ cause: "argument", path });
    const visible = own.flatMap(listArgumentFields).map(describe);
    return [...ownHidden.map(describe), ...visible.map((each) => ({ ...each, digest: digestField(given, each.path) }))];
  };
}

/**
 * Lists the public fields of an effect's `this` that were empty, and that it has filled with plain data. Its other
 * changes are only reported (switched-fields.ts), because they may be those of a counter or a cache.
 */
export function watchEmptyFields(self: object): () => Omission[] {
  const read = () => [...publicParts(self, readContent(self), AS_ROOT)].filter(([, value]) => value != null);
  const before = new Map(read());
  return () =>
    read()
      .filter(([key]) => typeof key === "string" && !before.has(key) && digestField([self], [0, key]))
      .map(([key]) => ({ cause: "argument", path: [0, key as Key], wasEmpty: true }));
}

/** The keys of a collection inside an argument are data, so they all count as that collection's field. */
function listArgumentFields(visit: Visit): Key[][] {
  const fields = listChangedFields(visit);
  return fields.length && visit.parent?.parent && isCollection(visit.container) ? [fieldOf(visit)] : fields;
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
