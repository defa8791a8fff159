/** Finds the object on which a call acts, and digests its arguments so that similar calls can be recognized. */

import { isModuleNamespaceObject } from "node:util/types";
import { isPlainObject } from "./json.js";
import { looseFingerprint } from "./keys.js";

const DIGESTS_MAX = 8;
const DIGEST_DIGITS = 12;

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

const isPrimitive = (value: unknown): boolean => Object(value) !== value;

function simpleFields(value: unknown): object {
  const fields = isSubject(value) ? Object.entries(value) : [];
  return Object.fromEntries(fields.filter(([name, each]) => !name.startsWith("_") && isPrimitive(each)));
}
