/**
 * Describes how containers differ from a snapshot. Throws if a new value cannot be stored.
 *
 * A *visit* is the snapshot's copy of one container. patches.ts defines the edits.
 */

import { isDate, isMap, isSet } from "node:util/types";
import { isPlainObject, typeName } from "../../base/codec/json.js";
import { asData, storeResult } from "../../base/codec/results.js";
import { hasSecret } from "../../base/codec/secrets.js";
import { isCollection, isContainer, isExposed, publicParts, readContent, sizeOf } from "../../base/containers.js";
import { fieldOf } from "./fields.js";
import { type Edit, type Key, markOf, type Value } from "./patches.js";
import { isInExposed, routeTo, type Snapshot, type Visit } from "./snapshots.js";

/** A shorter text is stored whole when it grows. */
const LONG_TEXT = 64;
/** Of one edit. */
const EXPOSED_LENGTH_MAX = 100_000;

export function pathTo(visit: Visit): Key[] {
  return routeTo(visit).map((each) => checkKey(each.key));
}

/** The edits of one patch. */
export class Differences {
  /** The paths of the private fields, credentials and clients that were left out. */
  readonly omitted: Key[][] = [];
  /** The part whose edits are being listed. */
  #part: [Visit, ...unknown[]] | undefined;
  /** The numbers of the new containers, by which a second reference names them. */
  readonly #ids = new Map<unknown, number>();

  constructor(private readonly snapshot: Snapshot) {}

  /** Returns the edits since a visit. */
  list(visit: Visit): Edit[] {
    this.#part = [visit];
    return isInExposed(visit) ? this.#omitIfUnstorable(() => this.#list(visit)) : this.#list(visit);
  }

  #omit(...keys: unknown[]): void {
    if (this.#part) this.omitted.push(fieldOf(...this.#part, ...keys));
  }

  /** An exposed collection may be a cache, which must not make the other changes lost. */
  #omitIfUnstorable(list: () => Edit[]): Edit[] {
    const known = this.#ids.size;
    const part = this.#part;
    try {
      const edits = list();
      if (JSON.stringify(edits).length <= EXPOSED_LENGTH_MAX) return edits;
    } catch {}
    for (const [value, id] of this.#ids) if (id >= known) this.#ids.delete(value);
    this.#part = part;
    this.#omit();
    return [];
  }

  /** `present` is the visited container, or the one that has replaced it. */
  #list(visit: Visit, present = visit.container): Edit[] {
    const { container, content, parent } = visit;
    if (!content) throw new Error("a collection is too large to compare");
    const now = readContent(present);
    const isSequence = !content.keys;
    if (isSequence) return this.#splice(content.values, now.values);

    const isRoot = !parent;
    const before = publicParts(container, content, isRoot);
    const after = publicParts(present, now, isRoot);
    const kept = new Set(now.keys);
    const edits: Edit[] = [];
    for (const [key, old] of before) {
      if (!kept.has(key)) edits.push({ op: "delete", key: checkKey(key), old: markOf([old]) });
    }
    for (const [key, value] of after) {
      if (before.has(key) && Object.is(before.get(key), value)) continue;
      this.#part = [visit, key];
      const replace = () => [this.#replace(checkKey(key), before.get(key), value)];
      edits.push(...(isExposed(present, key, value) ? this.#omitIfUnstorable(replace) : replace()));
    }
    // A copy gets the hidden parts of its original.
    const isNewHidden = (key: unknown, at: number) => !after.has(key) && !Object.is(now.values[at], content.values[at]);
    this.#part = [visit];
    if (present !== container) for (const key of now.keys?.filter(isNewHidden) ?? []) this.#omit(key);
    return edits;
  }

  /** Returns an edit that replaces what lies between the common start and the common end, if anything does. */
  #splice(before: readonly unknown[], after: readonly unknown[]): Edit[] {
    const shorter = Math.min(before.length, after.length);
    let at = 0;
    while (at < shorter && Object.is(before[at], after[at])) at++;
    let tail = 0;
    while (at + tail < shorter && Object.is(before.at(-1 - tail), after.at(-1 - tail))) tail++;
    const removed = before.slice(at, before.length - tail);
    const items = after.slice(at, after.length - tail).map((each) => this.#encode(each));
    if (!removed.length && !items.length) return [];
    return [{ op: "splice", length: before.length, at, removed: removed.length, old: markOf(removed), items }];
  }

  /** Returns the edit that turns `old` into `value`. Of a grown text or an edited copy, it has only the difference. */
  #replace(key: Key, old: unknown, value: unknown): Edit {
    if (typeof old === "string" && typeof value === "string" && old.length >= LONG_TEXT && value.startsWith(old)) {
      return { op: "extend", key, old: markOf([old]), text: checkText(value.slice(old.length)) };
    }
    // Code such as `state.items = [...state.items, item]` replaces a collection with an edited copy.
    const visit = this.snapshot.visits.get(old);
    const isNew = !this.snapshot.visits.has(value) && !this.#ids.has(value);
    if (visit?.content && isNew && isCollection(value) && canBeEditedInto(visit, value)) {
      return { op: "copy", key, id: this.#assignId(value), edits: this.#list(visit, value) };
    }
    return { op: "set", key, old: markOf([old]), value: this.#encode(value) };
  }

  /** Returns the stored form of a value. A container that is already known becomes a reference, so aliases survive. */
  #encode(value: unknown): Value {
    if (value === null || isKey(value)) return checkText(value);
    const visit = this.snapshot.visits.get(value);
    if (visit && !isDate(value)) return ["path", ...pathTo(visit)];
    const id = this.#ids.get(value);
    if (id !== undefined) return ["again", id];
    if (Array.isArray(value) || isSet(value)) {
      return [isSet(value) ? "set" : "list", this.#assignId(value), [...value].map((each) => this.#encode(each))];
    }
    const data = isContainer(value) ? asData(value) : undefined;
    if (isMap(data) || isPlainObject(data)) {
      const content = readContent(data);
      const shown = publicParts(value as object, content);
      if (shown.size < sizeOf(data)) this.#omit(content.keys?.find((key) => !shown.has(key)));
      const parts = [...shown].flat();
      return [isMap(data) ? "map" : "object", this.#assignId(value), parts.map((each) => this.#encode(each))];
    }

    // Anything else, such as a date, a bigint or undefined, is stored like a step's result.
    const { bytes } = storeResult(value, "step");
    if (!bytes) throw new Error(`a new value (${typeName(value)}) is not plain data, or is too large`);
    return ["result", Buffer.from(bytes).toString()];
  }

  #assignId(value: unknown): number {
    this.#ids.set(value, this.#ids.size);
    return this.#ids.size - 1;
  }
}

/** Returns whether edits to a copy of the visited container can give `value`, with its keys in their order. */
function canBeEditedInto({ container, content }: Visit, value: object): boolean {
  if (Object.getPrototypeOf(container) !== Object.getPrototypeOf(value)) return false;
  const { keys = [] } = readContent(value);
  if (!content?.keys) return true; // A sequence has no keys.
  return content.keys.every((key, at) => key === keys[at]);
}

function isKey(value: unknown): value is Key {
  return typeof value === "string" || typeof value === "boolean" || Number.isFinite(value);
}

function checkKey(key: unknown): Key {
  if (!isKey(key)) throw new Error(`the key of a Map (${typeName(key)}) is neither text nor a number`);
  return checkText(key);
}

function checkText<T>(value: T): T {
  if (typeof value === "string" && hasSecret(value)) throw new Error("a text contains a password or a key");
  return value;
}
