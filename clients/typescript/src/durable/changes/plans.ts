/**
 * Applies the edits of a patch in place: all of them, or none.
 *
 * An edit's `path` is the index of a root, followed by keys. Its `old` is a digest of the value that it had replaced. A
 * sequence is *shifted* once items were appended at other positions than recorded, so its indexes cannot be trusted.
 */

import { isDeepStrictEqual } from "node:util";
import { isDate, isMap, isSet } from "node:util/types";
import { readResult } from "../../base/codec/results.js";
import { isCollection, isContainer, isSequence, itemsOf, readPart } from "../../base/containers.js";
import { type Edit, type Key, markOf, type Value } from "./patches.js";

/** The state is not as the patch has found it. */
export class Conflict extends Error {}

/** What an edit may do if the present value differs from the one that it replaced when it was recorded. */
export interface Permissions {
  append: boolean;
  overwrite: boolean;
}

export class Plan {
  /** The sequences whose new items get other positions than they had. */
  readonly shifted: object[] = [];
  readonly #writes: (() => void)[] = [];
  readonly #createdById = new Map<number, object>();

  /** `isShifted` tells the sequences in which the patch's positions are wrong. */
  constructor(
    private readonly roots: readonly object[],
    private readonly isShifted: (container: object) => boolean,
  ) {}

  /** Returns the containers along a path, as far as they exist. */
  follow([first, ...keys]: Key[]): object[] {
    const root = this.roots[Number(first)];
    const route = root ? [root] : [];
    for (const key of keys) {
      const last = route.at(-1);
      if (!last || this.isShifted(last)) break;
      const next = readPart(last, key);
      if (!isContainer(next)) break;
      route.push(next);
    }
    return route;
  }

  /** Returns the container at the end of a path. Throws `Conflict` if it is gone. */
  find(path: Key[]): object {
    const found = this.follow(path)[path.length - 1];
    if (!found) throw new Conflict();
    return found;
  }

  /** Checks an edit and queues its write for `apply`. Throws `Conflict` if it does not fit. */
  add(target: object, edit: Edit, permissions: Permissions): void {
    if (Object.isFrozen(target)) throw new Conflict();
    this.#writes.push(
      edit.op === "splice" ? this.#splice(target, edit, permissions) : this.#assign(target, edit, permissions),
    );
  }

  /** Returns whether the container at a path already looks as an edit would leave it. */
  has(path: Key[], edit: Edit): boolean {
    try {
      return this.#has(this.find(path), edit);
    } catch (error) {
      if (error instanceof Conflict) return false;
      throw error;
    }
  }

  #has(target: object, edit: Edit): boolean {
    if (edit.op === "splice") {
      if (!isSequence(target)) return false;
      const present = itemsOf(target);
      const items = edit.items.map((each) => this.#decode(each));
      const hasLength = edit.at === edit.length || present.length === edit.length - edit.removed + items.length;
      return hasLength && isDeepStrictEqual(present.slice(edit.at, edit.at + items.length), items);
    }
    const present = readPart(target, edit.key);
    if (edit.op === "copy") return isContainer(present) && edit.edits.every((each) => this.#has(present, each));
    if (edit.op === "delete") return present === undefined;
    if (edit.op === "set") return isDeepStrictEqual(present, this.#decode(edit.value));
    if (typeof present !== "string" || !present.includes(edit.text)) return false;
    return markOf([present.slice(0, present.lastIndexOf(edit.text))]) === edit.old;
  }

  apply(): void {
    for (const write of this.#writes) write();
  }

  /** Checks an edit of a sequence, and returns its write. Only an append can fit a sequence that has changed. */
  #splice(target: object, edit: Extract<Edit, { op: "splice" }>, permissions: Permissions): () => void {
    if (!isSequence(target)) throw new Conflict();
    const present = itemsOf(target);
    const isAppend = edit.at === edit.length;
    const isAsFound =
      present.length === edit.length && markOf(present.slice(edit.at, edit.at + edit.removed)) === edit.old;
    if (isAppend) {
      if (!isAsFound && !permissions.append) throw new Conflict();
    } else if (!isAsFound || this.isShifted(target)) {
      throw new Conflict();
    }
    if (!isAsFound) this.shifted.push(target);
    const at = isAppend ? present.length : edit.at;
    const items = edit.items.map((each) => this.#decode(each));
    return () => fill(target, present.slice(0, at).concat(items, present.slice(at + edit.removed)));
  }

  /** Checks an edit of one key of an object or a map, and returns its write. */
  #assign(target: object, edit: Exclude<Edit, { op: "splice" }>, permissions: Permissions): () => void {
    if (isSequence(target)) throw new Conflict();
    const { key } = edit;
    const present = readPart(target, key);
    if (edit.op === "copy") {
      const copy = copyOf(present);
      this.#createdById.set(edit.id, copy);
      for (const each of edit.edits) this.add(copy, each, permissions);
      return () => put(target, key, copy);
    }
    const mayDiffer = edit.op === "extend" ? permissions.append && typeof present === "string" : permissions.overwrite;
    if (!mayDiffer && markOf([present]) !== edit.old) throw new Conflict();
    if (edit.op === "delete") return () => remove(target, key);
    const value = edit.op === "extend" ? present + edit.text : this.#decode(edit.value);
    return () => put(target, key, value);
  }

  /** Rebuilds a stored value. The parts of a map or an object alternate between key and value. */
  #decode(value: Value): unknown {
    if (!Array.isArray(value)) return value;
    if (value[0] === "result") return readResult(Buffer.from(value[1]));
    if (value[0] === "path") return this.find(value.slice(1));
    const [kind, id, stored = []] = value;
    if (kind === "again") {
      const earlier = this.#createdById.get(id);
      if (!earlier) throw new Conflict();
      return earlier;
    }
    const made = createEmpty(kind);
    if (!made) throw new Conflict();
    // Registered before its parts are decoded, because they may refer back to it.
    this.#createdById.set(id, made);
    const parts = stored.map((each) => this.#decode(each));
    if (isSequence(made)) fill(made, parts);
    else for (let at = 0; at < parts.length; at += 2) put(made, parts[at], parts[at + 1]);
    return made;
  }
}

function createEmpty(kind: "list" | "set" | "map" | "object"): object | undefined {
  return { list: [], set: new Set(), map: new Map(), object: {} }[kind];
}

function copyOf(value: unknown): object {
  if (!isCollection(value)) throw new Conflict();
  if (Array.isArray(value)) return [...value];
  if (isSet(value)) return new Set(value);
  return isMap(value) ? new Map(value) : { ...value };
}

function put(target: object, key: unknown, value: unknown): void {
  if (isMap(target)) target.set(key, value);
  else if (Object.hasOwn(target, String(key))) Reflect.set(target, String(key), value);
  // An assignment would take the key "__proto__" for the prototype.
  else Reflect.defineProperty(target, String(key), { value, writable: true, enumerable: true, configurable: true });
}

function remove(target: object, key: Key): void {
  if (isMap(target)) target.delete(key);
  else Reflect.deleteProperty(target, String(key));
}

/** Replaces the items of a sequence in place. */
function fill(target: unknown[] | Set<unknown> | Date, items: unknown[]): void {
  if (isDate(target)) target.setTime(Number(items[0]));
  else if (Array.isArray(target)) Object.assign(target, items, { length: items.length });
  else {
    target.clear();
    for (const item of items) target.add(item);
  }
}
