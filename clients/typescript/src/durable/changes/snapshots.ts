/** A shallow copy of each container that some roots reach. Its size is bounded, because it is compared often. */

import {
  type Content,
  hasContent,
  isContainer,
  isExposed,
  publicParts,
  readContent,
  sizeOf,
} from "../../base/containers.js";

const VALUES_MAX = 50_000;
/** The parts of a larger container are visited last, so that a catalogue cannot crowd out a cart. */
const WIDE = 100;

export interface Visit {
  readonly container: object;
  readonly parent?: Visit;
  /** Its key in the parent, or its position among the roots. */
  readonly key: unknown;
  /** Missing if the snapshot was full. */
  content?: Content;
  /** The size of a collection without `content`. Only that is compared. */
  size?: number;
}

export class Snapshot {
  readonly visits = new Map<unknown, Visit>();
  readonly isPartial: boolean = false;

  /** Copies the containers breadth first, as far as they fit into `valuesMax` values. */
  constructor(
    readonly roots: readonly object[],
    valuesMax = VALUES_MAX,
  ) {
    let left = valuesMax;
    let queue: Visit[] = roots.map((container, key) => ({ container, key }));
    while (queue.length) {
      const later: Visit[] = [];
      // This loop also visits the parts that it appends to `queue`.
      for (const visit of queue) {
        const { container } = visit;
        if (this.visits.has(container)) continue;
        this.visits.set(container, visit);
        const size = sizeOf(container);
        if (size > left) {
          this.isPartial = true;
          // An array, set or map is still compared by its size. Counting the keys of an object would be too slow.
          if (Symbol.iterator in container) visit.size = size;
          continue;
        }
        left -= size;
        visit.content = readContent(container);
        const queueForParts = size > WIDE ? later : queue;
        for (const [key, part] of publicParts(container, visit.content, !visit.parent)) {
          if (isContainer(part)) queueForParts.push({ container: part, parent: visit, key });
        }
      }
      queue = later;
    }
  }

  /** Returns the containers that have changed since, even if only in parts that do not count. */
  listChanged(): Visit[] {
    const changed: Visit[] = [];
    for (const visit of this.visits.values()) {
      if (hasChanged(visit)) changed.push(visit);
    }
    return changed;
  }
}

function hasChanged({ container, content, size }: Visit): boolean {
  if (content) return !hasContent(container, content);
  return Boolean(size) && size !== sizeOf(container);
}

export function isInExposed(visit: Visit): boolean {
  return routeTo(visit).some(({ parent, key, container }) => parent && isExposed(parent.container, key, container));
}

/** Returns the visits from a root down to this one. */
export function routeTo(visit: Visit): Visit[] {
  return visit.parent ? [...routeTo(visit.parent), visit] : [visit];
}
