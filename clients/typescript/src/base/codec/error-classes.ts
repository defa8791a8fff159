/**
 * Finds the class of a stored error, so that `instanceof` gives the same answer in a replay.
 *
 * JavaScript cannot look a class up by name, and most are private to a module or a bundle. So this asks V8 for the
 * classes that extend `Error`, through an inspector session inside the process. That opens no port and changes nothing,
 * but costs a garbage collection. A class that two attempts have found is not searched again.
 */

import type { Session } from "node:inspector";
import * as errors from "../errors.js";
import * as outcomes from "../outcomes.js";
import { shortHash } from "./keys.js";

/** The name and a digest of the source, for a class and each of its base classes. */
export type Lineage = [name: string, source: string][];

const BUILT_IN = [Error, AggregateError, EvalError, RangeError, ReferenceError, SyntaxError, TypeError, URIError];
const FIXED: object[] = [...BUILT_IN, DOMException, ...Object.values({ ...errors, ...outcomes })].map(
  (each) => each.prototype,
);
const EVENT = "tenure:error-classes";

const lineages = new WeakMap<object, Lineage>();
/** The classes that this process has stored. The search misses another realm, such as Jest's, and may be forbidden. */
const stored = new Map<string, WeakRef<object>>();
/** A class that is defined inside a handler is another one in each attempt, and never becomes stable. */
const found = new Map<string, { prototype: WeakRef<object>; attempt: WeakRef<object>; isStable: boolean }>();
/** The result of each attempt's search, so that an attempt pays for at most one. */
const searches = new WeakMap<object, WeakRef<object>[]>();

/** Forgets the results of all searches, because a reload defines the classes again. */
export function forgetClasses(): void {
  found.clear();
}

/** Returns the prototypes of a value's class and base classes, without `Object`. */
export function listClasses(value: object): object[] {
  const prototypes: object[] = [];
  // `Object.prototype` is recognized by having no prototype, which also works in another realm.
  for (let each = value; each && Object.getPrototypeOf(each); each = Object.getPrototypeOf(each)) {
    if (isClass(each)) prototypes.push(each);
  }
  return prototypes;
}

/** Returns the lineage of an error's class, and remembers that class for `findClasses`. */
export function describeClass(error: object): Lineage {
  const [prototype = Error.prototype] = listClasses(error);
  stored.set(String(lineageOf(prototype)), new WeakRef(prototype));
  return lineageOf(prototype);
}

/** Returns the prototypes of the loaded classes that may be the described one. */
export function findClasses(lineage: Lineage, attempt: object): object[] {
  const id = String(lineage);
  const hasSource = (each: object) => String(lineageOf(each)) === id;
  const hasNames = (each: object) => namesOf(lineageOf(each)) === namesOf(lineage);

  // Avoid the search for a built-in class, and for a stable one, which two attempts have both found.
  const last = found.get(id);
  const stable = last?.isStable ? last.prototype : undefined;
  const known = FIXED.find(hasSource) ?? stable?.deref();
  if (known) return [known];

  const loaded = searches.get(attempt) ?? search();
  searches.set(attempt, loaded);
  const all = new Set([...loaded, stored.get(id)].flatMap((each) => each?.deref() ?? []));
  const named = [...all].filter(hasNames);
  // A deploy may have changed the source. The names alone decide then.
  const classes = named.some(hasSource) ? named.filter(hasSource) : named;

  const [only] = classes;
  if (only && classes.length === 1) {
    const isSameAsLastTime = last?.prototype.deref() === only;
    const isStable = isSameAsLastTime && last?.attempt.deref() !== attempt;
    found.set(id, { prototype: new WeakRef(only), attempt: new WeakRef(attempt), isStable });
  }
  return classes;
}

/** Returns whether an object is the `prototype` of a class, and not an instance. */
function isClass(prototype: object): boolean {
  return Object.getOwnPropertyDescriptor(prototype, "constructor")?.value?.prototype === prototype;
}

function lineageOf(prototype: object): Lineage {
  const describe = ({ constructor: made }: object): Lineage[number] => [made.name, shortHash(String(made)).slice(0, 8)];
  const lineage = lineages.get(prototype) ?? listClasses(prototype).map(describe);
  lineages.set(prototype, lineage);
  return lineage;
}

function namesOf(lineage: Lineage): string {
  return lineage.map(([name]) => name).join();
}

/** Returns the prototypes of all loaded error classes, or only the fixed ones if the inspector is unavailable. */
function search(): WeakRef<object>[] {
  let prototypes = FIXED;
  const receive = (objects: object[]): void => {
    prototypes = objects.filter(isClass);
  };
  let session: Session | undefined;
  process.once(EVENT, receive);
  try {
    // Importing this module throws if Node was built without it.
    session = new (require("node:inspector") as typeof import("node:inspector")).Session();
    session.connect();
    const prototypeObjectId = post(session, "Runtime.evaluate", { expression: "Error.prototype" });
    const objectId = post(session, "Runtime.queryObjects", { prototypeObjectId });
    // The inspector returns only ids, so an event carries the objects themselves to `receive`.
    const functionDeclaration = `function () { process.emit("${EVENT}", this); }`;
    post(session, "Runtime.callFunctionOn", { objectId, functionDeclaration });
  } catch {
    // Node's permission model forbids the inspector. An error whose class stays unknown holds its occurrence.
  } finally {
    session?.disconnect();
    process.off(EVENT, receive);
  }
  return prototypes.map((each) => new WeakRef(each));
}

/** Returns the id of the object in the answer. A session of this thread answers before `post` returns. */
function post(session: Session, method: string, parameters: object): unknown {
  let id: unknown;
  session.post(method, parameters, (_, answer) => {
    id = Object.values(answer ?? {})[0]?.objectId;
  });
  return id;
}
