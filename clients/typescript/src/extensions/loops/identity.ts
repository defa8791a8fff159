/**
 * The identity of an agent loop: its enclosing call, its agent's name and its key. Without a key, its messages and the
 * plain values of its context stand for that. numbering.ts tells the loops of one identity apart.
 */

import { isPlainObject } from "../../base/codec/json.js";
import { isRun } from "./marks.js";

const DEPTH_MAX = 4;
/** The properties that count in a nested instance, which may as well be a customer as a connection. */
const NAMES = /^(_?id|uuid|name|email)$|(Id|_id)$/;

/** Returns the names, numbers and IDs in `data`. Omits clocks, and the changing state of clients and fakes. */
export function plainValues(data: unknown, depth = DEPTH_MAX): unknown {
  if (typeof data === "number") return Number.isInteger(data) && !(data > 1.5e12 && data < 4e12) ? data : undefined;
  if (typeof data === "string" || typeof data === "bigint" || typeof data === "boolean") return data;
  if (!depth || typeof data !== "object" || data === null || ArrayBuffer.isView(data)) return undefined;
  if (isRun(data)) return undefined; // Its ID is new in every attempt.
  const isData = isPlainObject(data) || Array.isArray(data);
  const found = Object.entries(data)
    .filter(([name]) => name === "_id" || !name.startsWith("_"))
    .filter(([name, each]) => isData || (!Array.isArray(each) && (depth === DEPTH_MAX || NAMES.test(name))))
    .map(([name, each]) => [name, plainValues(each, depth - 1)])
    .filter(([, each]) => each !== undefined);
  return found.length ? Object.fromEntries(found) : undefined;
}
