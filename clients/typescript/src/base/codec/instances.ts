/** Reads the data of the object on which an effect is called, and of arguments that are not plain data. */

import { isDate, isMap, isModuleNamespaceObject, isSet, isUint8Array } from "node:util/types";
import { isPlainObject } from "./json.js";
import { looseFingerprint } from "./keys.js";
import { isCredentialName, maskText } from "./secrets.js";

const DIGESTS_MAX = 8;
const DIGEST_DIGITS = 12;

/** Returns the public plain data of `this`, without credentials, or undefined if it has none. */
export function publicData(self: unknown): Record<string, unknown> | undefined {
  return isSubject(self) ? dataFields(self, [self]) : undefined;
}

/** Returns `Placement.arguments`: a digest of each of the first arguments, and one of `this` and the rest. */
export function digestArguments(values: unknown[], self: unknown): string {
  const digests = listArguments(values).map((each) => looseFingerprint([each], simpleFields));
  const rest = looseFingerprint([digests.slice(DIGESTS_MAX), simpleFields(self)]);
  return [...digests.slice(0, DIGESTS_MAX), rest].map((each) => each.slice(0, DIGEST_DIGITS)).join(".");
}

/** A single plain object stands for named arguments, which are listed in the order of their names. */
function listArguments(values: unknown[]): unknown[] {
  const [first] = values;
  if (values.length !== 1 || !isPlainObject(first)) return values;
  const named = Object.entries(first).filter(([, each]) => each !== undefined);
  named.sort(([a], [b]) => (a < b ? -1 : 1));
  return named.map(([, each]) => each);
}

/**
 * Returns whether `this` is an object that the call acts on. A module, or the definition of a framework's tool, only
 * holds the function.
 */
export function isSubject(self: unknown): self is object {
  if (typeof self !== "object" || self === null || self === globalThis || isModuleNamespaceObject(self)) return false;
  if ("__esModule" in self) return false;
  const isToolDefinition = isPlainObject(self) && "inputSchema" in self;
  return !isToolDefinition;
}

function isPublic(name: string): boolean {
  if (name === "_id") return true; // MongoDB gives this name to a document's ID.
  return !name.startsWith("_") && !isCredentialName(name);
}

const isPrimitive = (value: unknown): boolean => Object(value) !== value;

function simpleFields(value: unknown): object {
  const fields = isSubject(value) ? Object.entries(value) : [];
  return Object.fromEntries(fields.filter(([name, each]) => !name.startsWith("_") && isPrimitive(each)));
}

function dataFields(value: object, enclosing: object[]): Record<string, unknown> | undefined {
  const fields = Object.entries(value)
    .filter(([name]) => isPublic(name))
    .map(([name, each]) => [name, asData(each, enclosing)])
    .filter(([, each]) => each !== undefined);
  return fields.length ? Object.fromEntries(fields) : undefined;
}

/**
 * Returns the plain data in a value, or undefined. An instance with methods is left out, because it may be a client
 * whose state differs in every attempt. `enclosing` has the objects around the value, to detect cycles.
 */
function asData(value: unknown, enclosing: object[]): unknown {
  if (typeof value === "string") return maskText(value);
  if (typeof value === "function" || typeof value === "symbol") return undefined;
  if (typeof value !== "object" || value === null || isDate(value) || isUint8Array(value)) return value;
  if (enclosing.includes(value)) return undefined;
  const inner = [...enclosing, value];
  if (isMap(value)) {
    const publicEntries = [...value].filter(([name]) => isPublic(String(name)));
    return asData(publicEntries, inner);
  }
  if (Array.isArray(value) || isSet(value)) return [...value].map((each) => asData(each, inner));
  const prototype = Object.getPrototypeOf(value);
  // A prototype whose only key is `constructor` belongs to a class without methods.
  const isRecord = isPlainObject(value) || (isPlainObject(prototype) && Reflect.ownKeys(prototype).length === 1);
  return isRecord ? dataFields(value, inner) : undefined;
}
