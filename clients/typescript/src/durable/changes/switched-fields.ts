/**
 * Finds the public plain data that an effect has changed in its `this`, and whether a replay lacks that change.
 *
 * Rules
 *   * A *place* is one value in `this`, or the size of a collection there. An effect stores a digest of the old value of
 *     each place that it has changed. A replay lacks the change if it finds that value.
 *   * A secret and a client count as undefined, and so does null.
 *   * What changes while only other tasks run is not the effect's change (slices.ts).
 */

import { typeName } from "../../base/codec/json.js";
import { shortHash } from "../../base/codec/keys.js";
import { isCredentialName, maskPairs } from "../../base/codec/secrets.js";
import { CLIENT_CLASSES, isClient, isCollection, isContainer, publicParts, sizeOf } from "./containers.js";
import { digestField, fieldOf } from "./fields.js";
import { type Owner, observe } from "./slices.js";
import { routeTo, Snapshot, type Visit } from "./snapshots.js";

const PLACES_MAX = 20;
/** Of one reading. A collection that does not fit counts by its size. */
const VALUES_MAX = 2_000;
const CONTAINERS_MAX = 100;
const BYTES_MAX = 1_000;
/** Once its readings have had this many values, every change counts as the effect's own. */
const COMPARED_MAX = 5_000;
/** Reading a container takes about as long as reading this many of its values. */
const VALUES_PER_CONTAINER = 10;
/** Objects whose keys have taken too long to count. They are not read again. */
const tooWide = new WeakSet<object>();
const KEYS_MAX = 5_000;
const SIZE = Symbol("size");
const NOTHING = "none";

/** The parts of each container, by its path as JSON. */
type Reading = Map<string, { visit: Visit; parts: Map<unknown, unknown> }>;

export class SwitchedFields implements Owner {
  readonly #first: Reading;
  #last: Reading;
  #budget = 0;
  readonly #ownFields = new Set<string>();

  constructor(private readonly self: object) {
    this.#first = read(self);
    this.#last = this.#first;
  }

  /** Runs the effect's function. */
  watch<T>(work: () => T | PromiseLike<T>): Promise<T> {
    this.#budget = COMPARED_MAX;
    return observe(this, work);
  }

  startSlice(): void {
    if (this.#budget > 0) this.#readAgain({ isOwn: false });
  }

  endSlice(): void {
    if (this.#budget > 0) this.#readAgain({ isOwn: true });
  }

  missSlices(): void {
    this.#budget = 0;
  }

  /** Returns the digests to store, by their places. A replay restores what is in `roots`. */
  find(roots: readonly object[]): Record<string, string> {
    if (this.#budget <= 0) this.#readAgain({ isOwn: true });
    this.missSlices();
    if (!this.#ownFields.size) return {};
    const { visits } = new Snapshot(roots);
    const own = compare(this.#first, this.#last).filter(
      ({ field, visit }) => this.#ownFields.has(field) && !visits.has(visit.container),
    );
    return Object.fromEntries(own.slice(0, PLACES_MAX).map(({ visit, key, old }) => [spell(visit, key), digest(old)]));
  }

  /** Returns the fields that still have their old values. */
  listLacking(switched: Record<string, string>): string[] {
    const fields = new Set(Object.keys(switched).map(nameField));
    const present = new Map<string, unknown>();
    for (const { visit, parts } of this.#first.values()) {
      if (visit.parent && !fields.has(nameOf(visit))) continue;
      for (const [key, value] of parts) present.set(spell(visit, key), value);
    }
    const lacking = Object.entries(switched).filter(([place, old]) => digest(present.get(place)) === old);
    return [...new Set(lacking.map(([place]) => nameField(place)))];
  }

  #readAgain({ isOwn }: { isOwn: boolean }): void {
    const now = read(this.self);
    if (isOwn) for (const { field } of compare(this.#last, now)) this.#ownFields.add(field);
    for (const { parts, visit } of now.values()) {
      this.#budget -= VALUES_PER_CONTAINER + (visit.content || visit.size ? parts.size : VALUES_MAX);
    }
    this.#last = now;
  }
}

export function nameField(place: string): string {
  return place.replace(/#.*/s, "");
}

function read(self: object): Reading {
  try {
    const skips = (container: object, visited: number) => visited >= CONTAINERS_MAX || tooWide.has(container);
    const visits = [...new Snapshot([self], VALUES_MAX, skips).visits.values()];
    return new Map(visits.map((visit) => [JSON.stringify(listKeys(visit)), { visit, parts: readParts(visit) }]));
  } catch {
    return new Map(); // Looking must never fail a run.
  }
}

function readParts({ container, content, parent }: Visit): Map<unknown, unknown> {
  if (!content) {
    const size = sizeOf(container);
    if (size > KEYS_MAX && !(Symbol.iterator in container)) tooWide.add(container);
    return new Map([[SIZE, size]]);
  }
  const values = content.keys ? content.values : maskPairs(content.values, isCredentialName);
  const parts = publicParts(container, { ...content, values: values.map(copyBytes) }, !parent);
  return parent && isCollection(container) ? parts.set(SIZE, content.size) : parts;
}

/** Bytes can change in place, so a text stands for their start and their number. */
function copyBytes(value: unknown): unknown {
  if (!ArrayBuffer.isView(value) || !value.byteLength) return value;
  const start = Buffer.from(value.buffer, value.byteOffset, Math.min(value.byteLength, BYTES_MAX));
  return `${start.toString("latin1")} ${value.byteLength}`;
}

function compare(before: Reading, now: Reading): { field: string; visit: Visit; key: unknown; old: unknown }[] {
  return [...before].flatMap(([path, { visit, parts }]) => {
    const later = now.get(path);
    if (!later) return [];
    const added = [...later.parts.keys()].filter((key) => !parts.has(key));
    let keys = [...parts.keys(), ...added];
    if (!visit.content || !later.visit.content) keys = parts.has(SIZE) && later.parts.has(SIZE) ? [SIZE] : [];
    else if (parts.has(SIZE)) {
      // New items count by the size, unless all are secrets or clients.
      const hasGrown = added.some((key) => later.parts.get(key) == null || digest(later.parts.get(key)) !== NOTHING);
      keys = [...parts.keys()].filter((key) => key !== SIZE || hasGrown);
    }
    // Nothing tells a library's client from the application's own, whose flags may matter.
    const isNamedLikeClient = !visit.parent && CLIENT_CLASSES.test(typeName(visit.container));
    const changed: unknown[] = [];
    for (const key of keys) {
      const [old, value] = [parts.get(key), later.parts.get(key)];
      if (Object.is(old, value) || (isNamedLikeClient && typeof old !== "boolean")) continue;
      if (digest(old) !== digest(value) && changed.push(key) === PLACES_MAX) break;
    }
    return changed.map((key) => ({ field: nameOf(visit, key), visit, key, old: parts.get(key) }));
  });
}

function digest(value: unknown): string {
  if (value == null || isClient(value)) return NOTHING;
  return isContainer(value) ? "parts" : digestField([value], [0]) || NOTHING; // Parts are places of their own.
}

function listKeys(visit: Visit, ...further: unknown[]): string[] {
  const keys = [...routeTo(visit).map((each) => each.key), ...further].slice(1);
  return keys.map((key) => (Object(key) === key ? "object" : String(key)));
}

function nameOf(visit: Visit, key?: unknown): string {
  const [, name = ""] = fieldOf(routeTo(visit)[1] ?? visit, key);
  return String(name);
}

/** Returns a place as it is stored: the name of its field, and a checksum of any further keys, which may be secret. */
function spell(visit: Visit, key: unknown): string {
  const name = nameOf(visit, key);
  return name && !visit.parent ? name : `${name}#${shortHash(JSON.stringify(listKeys(visit, key))).slice(0, 8)}`;
}
