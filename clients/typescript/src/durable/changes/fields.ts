/** Names and reads the fields that a call has changed. A field's *path* is the index of a root, followed by keys. */

import { isMap } from "node:util/types";
import { hasSecret } from "../../base/codec/secrets.js";
import { isClient, publicParts, readContent, readPart } from "../../base/containers.js";
import type { Key } from "./patches.js";
import { routeTo, type Visit } from "./snapshots.js";

const NAME_LENGTH_MAX = 100;

/** Returns the path of a part of a visited container, up to the first key that is long, secret or no plain data. */
export function fieldOf(visit: Visit, ...keys: unknown[]): Key[] {
  const path = [...routeTo(visit).map((each) => each.key), ...keys];
  const isName = (key: unknown) =>
    Number.isFinite(key) || (typeof key === "string" && key.length <= NAME_LENGTH_MAX && !hasSecret(key));
  const end = path.findIndex((each) => !isName(each));
  return (end < 0 ? path : path.slice(0, end)) as Key[];
}

/** Returns the changed public fields of a changed container. A sequence and a map each count as one field. */
export function listChangedFields(visit: Visit): Key[][] {
  const { container, content, parent } = visit;
  if (!content?.keys || isMap(container)) return [fieldOf(visit)];
  const before = publicParts(container, content, !parent);
  const after = publicParts(container, readContent(container), !parent);
  const hasChanged = (key: unknown) =>
    before.has(key) !== after.has(key) || !Object.is(before.get(key), after.get(key));
  const keys = [...new Set([...before.keys(), ...after.keys()])].filter(hasChanged);
  return keys.filter((key) => !isClient(readPart(container, key))).map((key) => fieldOf(visit, key));
}

/** Returns the containers along a path, as far as they exist. */
export function followPath(roots: readonly unknown[], path: readonly Key[]): object[] {
  const route: object[] = [];
  for (const key of path) {
    const next = readPart(route.at(-1) ?? roots, key);
    if (typeof next !== "object" || next === null) break;
    route.push(next);
  }
  return route;
}
