/**
 * Reads the variables that a function has captured. Those of a module are globals, and are left out.
 *
 * Only Node's inspector shows a closure. It is asked within this thread, and opens no port. It does not show the `this`
 * of an arrow function.
 */

import type { Session } from "node:inspector";
import { isProxy } from "node:util/types";
import { runInThisContext } from "node:vm";

const SLOT = "tenure.captured";
const INTERNALS = ["[[Scopes]]", "[[TargetFunction]]", "[[BoundThis]]", "[[BoundArgs]]"];
const FUNCTIONS_MAX = 20;
const NAMES = /(?<![\w$]|[^.]\.)[\w$]+/g;
const ARROW = /^(?:async\s*)?(?:[\w$]+\s*=>|\()/;
/** Does not match the word in a sentence. */
const THIS = /\bthis\b(?! \w|\.[\s"'`]|["'`])/;
/** A bundler wraps a module in a function that is named by its number or its path. */
const BUNDLED_MODULE = /^Closure \((\d|.*\/)/;

/** The source behind each function that `step` and `effect` have returned. An adapter does not wrap those again. */
export const wrappers = new WeakMap<object, string>();
const withoutVariables = new WeakSet<object>();

export type Variable = [name: string, value: unknown];
type Scope = { description: string; object: object };

export class Closure {
  constructor(
    /** In the order of the source. A bound function starts with "this" and "arguments". */
    readonly variables: Variable[],
    /** The function behind a bound one. */
    readonly target?: object,
  ) {}
}

export const sourceOf = (fn: unknown): string => Function.prototype.toString.call(fn);
export const isArrow = (fn: unknown): boolean => ARROW.test(sourceOf(fn));
export const usesThis = (fn: unknown): boolean => THIS.test(sourceOf(fn));

/** Returns the variables that a function names, or undefined if they cannot be read. */
export function readClosure(fn: object): Closure | undefined {
  if (withoutVariables.has(fn)) return new Closure([]);
  const internals = isProxy(fn) ? undefined : readInternals(fn);
  if (!internals) return undefined;
  const [scopes = [], target, self, args] = internals as [ArrayLike<Scope>?, object?, unknown?, unknown?];
  if (target) {
    const inner = readClosure(target);
    return inner && new Closure([["this", self], ["arguments", args], ...inner.variables], inner.target ?? target);
  }
  const local = listLocal(Array.from(scopes));
  const variables = [...new Set(sourceOf(fn).match(NAMES))].flatMap((name): Variable[] => {
    const scope = local.find(({ object }) => Object.hasOwn(object, name));
    return scope ? [[name, Reflect.get(scope.object, name)]] : [];
  });
  if (!variables.length) withoutVariables.add(fn);
  return new Closure(variables);
}

/** Returns the variables that a function names, and those of the first functions among them. */
export function listCaptured(start: unknown, skips = (_: Variable) => false): Variable[] {
  const found: Variable[] = [];
  const functions = new Set([start]);
  // This loop also visits the functions that it adds.
  for (const fn of functions) {
    if (typeof fn !== "function" || wrappers.has(fn)) continue;
    const { variables = [], target } = readClosure(fn) ?? {};
    for (const variable of target ? variables.slice(0, 2) : variables) {
      if (skips(variable)) continue;
      found.push(variable);
      if (typeof variable[1] === "function" && functions.size < FUNCTIONS_MAX) functions.add(variable[1]);
    }
  }
  return found;
}

/** Returns the scopes inside the function's module, innermost first. */
function listLocal(scopes: Scope[]): Scope[] {
  const local = scopes.filter((each) => !/^(Global|Script)/.test(each.description));
  const bundled = local.findIndex((each) => BUNDLED_MODULE.test(each.description));
  if (bundled >= 0) return local.slice(0, bundled);
  // CommonJS wraps a module in a function without a name.
  return /^(Module|Closure$)/.test(local.at(-1)?.description ?? "") ? local.slice(0, -1) : local;
}

/** Returns the values of `INTERNALS`. The inspector answers at once, and can reach only global variables. */
function readInternals(fn: object): unknown[] | undefined {
  const main = runInThisContext("globalThis");
  const slot = `globalThis[${JSON.stringify(SLOT)}]`;
  main[SLOT] = fn;
  let session: Session | undefined;
  try {
    session = new (require("node:inspector").Session)() as Session;
    session.connect();
    session.post("Runtime.evaluate", { expression: slot }, (_, { result: { objectId = "" } }) => {
      session?.post("Runtime.getProperties", { objectId, ownProperties: true }, (_, { internalProperties = [] }) => {
        const found = INTERNALS.map((name) => internalProperties.find((each) => each.name === name)?.value);
        const functionDeclaration = `function (...values) { ${slot} = values }`;
        const values = found.map((each) => ({ objectId: each?.objectId }));
        session?.post("Runtime.callFunctionOn", { objectId, functionDeclaration, arguments: values });
      });
    });
    return [...main[SLOT]];
  } catch {
    return undefined; // Node has no inspector, or does not permit it.
  } finally {
    delete main[SLOT];
    session?.disconnect();
  }
}
