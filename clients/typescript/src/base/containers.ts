/** Reads the objects that hold a loop's data, and tells them from clients. Nothing here calls a getter. */

import { EventEmitter } from "node:events";
import { isDate, isMap, isPromise, isProxy, isSet } from "node:util/types";
import { isPlainObject, typeName } from "./codec/json.js";
import { isCredentialName } from "./codec/secrets.js";

const CLIENT_CLASSES =
  /(Client|Connection|Pool|Lock|Mutex|Semaphore|Logger|Tracer|Span(Impl)?|^Timeout|^AbortController)$/;
const CLIENT_METHODS = ["connect", "acquire", "request", "fetch", "query", "doGenerate", "once", Symbol.asyncDispose];
/** These names look like those of credentials, but hold a position in a list. */
const CURSORS = /(page|next|continuation|sync).?token$/i;

/** One level of a container. A sequence has no keys. */
export interface Content {
  readonly size: number;
  readonly keys?: readonly unknown[];
  readonly values: readonly unknown[];
}

/** A date counts as the sequence of its time, because it can change in place. */
export function isSequence(value: unknown): value is unknown[] | Set<unknown> | Date {
  return Array.isArray(value) || isSet(value) || isDate(value);
}

export function isCollection(
  value: unknown,
): value is unknown[] | Set<unknown> | Map<unknown, unknown> | Record<string, unknown> {
  return !isProxy(value) && (Array.isArray(value) || isSet(value) || isMap(value) || isPlainObject(value));
}

export function isContainer(value: unknown): value is object {
  return typeof value === "object" && value !== null && !ArrayBuffer.isView(value) && !isClient(value);
}

/** Returns whether a value belongs to its process, as a function, a connection or a lock does. */
export function isClient(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return typeof value === "function";
  if (isCollection(value)) return false;
  if (isProxy(value) || isPromise(value) || value instanceof EventEmitter || value instanceof EventTarget) return true;
  const prototype = Object.getPrototypeOf(value);
  return !prototype || CLIENT_CLASSES.test(typeName(value)) || CLIENT_METHODS.some((name) => name in prototype);
}

export function sizeOf(container: object): number {
  if (Array.isArray(container)) return container.length;
  return isSet(container) || isMap(container) ? container.size : Object.keys(container).length;
}

export function readContent(container: object): Content {
  const size = sizeOf(container);
  if (isSequence(container)) return { size, values: [...itemsOf(container)] };
  if (isMap(container)) return { size, keys: [...container.keys()], values: [...container.values()] };
  const keys = Object.keys(container).filter((key) => !Object.getOwnPropertyDescriptor(container, key)?.get);
  return { size, keys, values: keys.map((key) => Reflect.get(container, key)) };
}

/** Returns whether the container still has what `readContent` has read from it. */
export function hasContent(container: object, { size, keys = [], values }: Content): boolean {
  if (sizeOf(container) !== size) return false;
  if (isSequence(container)) return itemsOf(container).every((each, at) => Object.is(each, values[at]));
  if (isMap(container)) return keys.every((key, at) => Object.is(container.get(key), values[at]));
  return keys.every((key, at) => Object.is((container as Record<string, unknown>)[key as string], values[at]));
}

/**
 * Returns a container's parts by key, without private fields, credentials and clients. In nested plain data, a name
 * such as `_links` is not private. Nor is a collection that has a getter of its name.
 */
export function publicParts(container: object, { keys, values }: Content, isRoot = false): Map<unknown, unknown> {
  if (!keys) return new Map(values.entries());
  const hasPrivateNames = isRoot || !isCollection(container);
  const isHidden = (key: unknown, value: unknown): boolean => {
    if (typeof key !== "string") return false;
    if (hasPrivateNames && key.startsWith("_") && key !== "_id" && !isExposed(container, key, value)) return true;
    return isCredentialName(key) && !CURSORS.test(key);
  };
  const parts = keys.map((key, at) => [key, values[at]] as const);
  return new Map(parts.filter(([key, value]) => !isHidden(key, value) && !isClient(value)));
}

/** Returns whether a part is a collection such as `_items`, in an object with the getter `items`. */
export function isExposed(container: object, key: unknown, value: unknown): boolean {
  if (typeof key !== "string" || !key.startsWith("_") || !isCollection(value)) return false;
  for (let each: object | null = container; each; each = Object.getPrototypeOf(each)) {
    if (Object.getOwnPropertyDescriptor(each, key.slice(1))?.get) return true;
  }
  return false;
}

export function itemsOf(sequence: unknown[] | Set<unknown> | Date): readonly unknown[] {
  if (Array.isArray(sequence)) return sequence;
  return isDate(sequence) ? [sequence.getTime()] : [...sequence];
}

export function readPart(container: object, key: unknown): unknown {
  if (isSequence(container)) return itemsOf(container)[Number(key)];
  return isMap(container) ? container.get(key) : Object.getOwnPropertyDescriptor(container, String(key))?.value;
}
