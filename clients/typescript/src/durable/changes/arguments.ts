/** Finds a call that changes its arguments or `this`. A replay skips its function, and with it those changes. */

import { isCollection } from "./containers.js";
import { digestField, fieldOf, followPath, listChangedFields } from "./fields.js";
import type { Key, Omission } from "./patches.js";
import { Snapshot, type Visit } from "./snapshots.js";
import { Unrestored } from "./unrestored.js";

/** Every step pays for this check, so it covers only the outer parts of large arguments. */
const VALUES_MAX = 2_000;

/**
 * Returns a function that lists the fields of `given` that have changed since. Returning a changed argument excuses
 * nothing: a replay returns a copy, and the caller may go on with its own object.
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

/** The keys of a collection inside an argument are data, so they all count as that collection's field. */
function listArgumentFields(visit: Visit): Key[][] {
  const fields = listChangedFields(visit);
  return fields.length && visit.parent?.parent && isCollection(visit.container) ? [fieldOf(visit)] : fields;
}
