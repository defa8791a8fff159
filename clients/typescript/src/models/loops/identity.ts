/**
 * The identity of an agent loop: its enclosing call, its agent's name and its key. Without a key, its messages and the
 * plain values of its context stand for that. numbering.ts tells the loops of one identity apart.
 */

import { isPlainObject } from "../../base/codec/json.js";
import { listInside } from "../../base/inputs/walk.js";
import { isRun } from "../../jobs/marks.js";

export const DEPTH_MAX = 4;
/** The properties that count in a nested instance, which may as well be a customer as a connection. */
const NAMES = /^(_?id|uuid|name|email)$|(Id|_id)$/;

/** As milliseconds since 1970, these are the years 2017 to 2096. */
const mayBeTimestamp = (number: number): boolean => number > 1.5e12 && number < 4e12;

/** Returns the values that count for an object, given those that it has at present. */
type Adjust = (data: object, depth: number, present: object | undefined) => unknown;

/** Returns the result of `plainValues` without the fields at these paths. */
export function omitPaths(values: unknown, paths: readonly string[]): unknown {
  if (!paths.length || !isPlainObject(values)) return values;
  const fields = Object.entries(values)
    .map(([name, each]) => [name, paths.includes(name) ? undefined : omitPaths(each, listInside(paths, name))])
    .filter(([, each]) => each !== undefined);
  return fields.length ? Object.fromEntries(fields) : undefined;
}

/** Returns the names, numbers and IDs in `data`. Omits clocks, and the changing state of clients and fakes. */
export function plainValues(data: unknown, depth = DEPTH_MAX, adjust?: Adjust): unknown {
  if (typeof data === "number") return Number.isInteger(data) && !mayBeTimestamp(data) ? data : undefined;
  if (typeof data === "string" || typeof data === "bigint" || typeof data === "boolean") return data;
  if (!depth || typeof data !== "object" || data === null || ArrayBuffer.isView(data)) return undefined;
  if (isRun(data)) return undefined; // Its ID is new in every attempt.
  const isData = isPlainObject(data) || Array.isArray(data);
  const isNested = depth !== DEPTH_MAX;
  const counts = (name: string): boolean => {
    if (name.startsWith("_") && name !== "_id") return false;
    return isData || !isNested || NAMES.test(name);
  };
  // A getter may start a query, so only the properties that count are read.
  const found = Object.keys(data)
    .filter(counts)
    .map((name) => [name, Reflect.get(data, name)])
    // The lists of an instance tend to change, like the calls that a fake has received.
    .filter(([, each]) => isData || !Array.isArray(each))
    .map(([name, each]) => [name, plainValues(each, depth - 1, adjust)])
    .filter(([, each]) => each !== undefined);
  const present = found.length ? Object.fromEntries(found) : undefined;
  return adjust ? adjust(data, depth, present) : present;
}
