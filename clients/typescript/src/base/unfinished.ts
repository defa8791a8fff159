/**
 * Recognizes a returned value which shows that the work was not done, such as a generator that nobody has read.
 *
 * Other iterables do not count. An SDK's stream is one too, and its request has been made.
 */

import { inspect } from "node:util";
import { isGeneratorObject, isPromise, isProxy } from "node:util/types";
import { isPlainObject } from "./codec/json.js";

/** Each result is searched, so the search ends after this many values. It takes the outer ones first. */
const VALUES_MAX = 200;
const UNFULFILLED = /^[^{]*\{\s*<(pending|rejected)>/;

/** Returns the unfinished work that a value is, or has in its arrays and plain objects. */
export function findUnfinished(value: unknown): object[] {
  const found = [value];
  const unfinished: object[] = [];
  for (const each of found) {
    if (typeof each !== "object" || each === null || isProxy(each)) continue;
    const room = Math.max(VALUES_MAX - found.length, 0);
    if (isUnfinished(each)) {
      unfinished.push(each);
    } else if (Array.isArray(each)) {
      found.push(...each.slice(0, room));
    } else if (room && isPlainObject(each)) {
      // A getter may start a query.
      for (const key of Object.keys(each).slice(0, room)) found.push(Object.getOwnPropertyDescriptor(each, key)?.value);
    }
  }
  return unfinished;
}

function isUnfinished(value: object): boolean {
  // Only `inspect` shows the state of a promise without waiting for it.
  if (isPromise(value)) return UNFULFILLED.test(inspect(value, { depth: 0, customInspect: false }));
  return isGeneratorObject(value) || Reflect.get(value, Symbol.toStringTag) === "Iterator Helper";
}

export function explainUnfinished(who: string, work: object): string {
  if (isPromise(work)) return `${who} returned a promise inside its result, whose work has not been done. Await it`;
  const remedy = "Run it to its end, for example by collecting its items in an array";
  return `${who} returned a generator or an iterator, whose work has not been done. ${remedy}`;
}
