/**
 * Digests the variables that a loop's tools have captured, because those may say which customer the loop is for.
 *
 * Only Node's inspector shows a closure. It is asked within this thread, and opens no port. It does not show the `this`
 * of an arrow function. The variables of a module, and those that the handler has captured too, belong to the process.
 */

import type { Session } from "node:inspector";
import { runInThisContext } from "node:vm";
import { shortHash } from "../../base/codec/keys.js";
import { isCredentialName } from "../../base/codec/secrets.js";
import { wrappers } from "../../durable/inputs/services.js";
import { Reduced } from "../../durable/inputs/values.js";
import type { RunState } from "../../durable/state.js";

const SLOT = "tenure.captured";
const FUNCTIONS_MAX = 20;
const INTERNALS = ["[[Scopes]]", "[[BoundThis]]", "[[BoundArgs]]"];

/** A digest for each tool that has captured data. */
export type Captured = Record<string, string>;
type Variable = [name: string, value: unknown];
type Scope = { description: string; object: object };

export function digestCaptured(state: RunState, tools: [name: string, execute: unknown][]): Captured {
  const digests: Captured = {};
  let older: Variable[] | undefined;
  const isOlder = ([name, value]: Variable): boolean => {
    older ??= listCaptured(state.context.handler);
    return older.some((each) => each[0] === name && Object.is(each[1], value));
  };
  try {
    for (const [name, execute] of tools) {
      // A minifier changes the names of variables, so only their values count.
      const values = listCaptured(execute, isOlder).map(([, each]) => each);
      const data = values.map((each) => new Reduced(each, state.reading, { isExact: false, hidesClocks: true }).data);
      const counted = data.filter((each) => each !== undefined);
      if (counted.length) digests[name] = shortHash(JSON.stringify(counted));
    }
  } catch {} // Node has no inspector, or does not permit it.
  return digests;
}

/** Returns whether the tools that both loops have captured the same data. */
export function isSameCaptured(recorded: Captured = {}, present: Captured): boolean {
  return Object.entries(present).every(([name, each]) => (recorded[name] ?? each) === each);
}

/** Returns the variables that a function names, and those of the functions among them. */
function listCaptured(start: unknown, skips = (_: Variable) => false): Variable[] {
  const variables: Variable[] = [];
  const functions = new Set([start]);
  // This loop also visits the functions that it adds.
  for (const fn of functions) {
    if (typeof fn !== "function" || wrappers.has(fn)) continue;
    for (const variable of readVariables(fn)) {
      if (isCredentialName(variable[0]) || skips(variable)) continue;
      variables.push(variable);
      if (typeof variable[1] === "function" && functions.size < FUNCTIONS_MAX) functions.add(variable[1]);
    }
  }
  return variables;
}

function readVariables(fn: object): Variable[] {
  const [scopes, ...bound] = readInternals(fn);
  if (!scopes) return bound.map((each) => ["this", each]);
  const local = Array.from(scopes as ArrayLike<Scope>).filter((it) => !/^(Global|Script)/.test(it.description));
  // CommonJS wraps a module in a function without a name.
  if (/^(Module|Closure$)/.test(local.at(-1)?.description ?? "")) local.pop();
  return [...new Set(Function.prototype.toString.call(fn).match(/(?<![\w$]|[^.]\.)[\w$]+/g))].flatMap((name) => {
    const scope = local.find(({ object }) => Object.hasOwn(object, name));
    return scope ? [[name, Reflect.get(scope.object, name)] as Variable] : [];
  });
}

/** Returns the values of `INTERNALS`. The inspector answers at once, and can reach only global variables. */
function readInternals(fn: object): unknown[] {
  const session: Session = new (require("node:inspector").Session)();
  const main = runInThisContext("globalThis");
  const slot = `globalThis[${JSON.stringify(SLOT)}]`;
  main[SLOT] = fn;
  try {
    session.connect();
    session.post("Runtime.evaluate", { expression: slot }, (_, { result: { objectId = "" } }) => {
      session.post("Runtime.getProperties", { objectId, ownProperties: true }, (_, { internalProperties = [] }) => {
        const found = INTERNALS.map((name) => internalProperties.find((each) => each.name === name)?.value);
        const functionDeclaration = `function (...values) { ${slot} = values }`;
        const values = found.map((each) => ({ objectId: each?.objectId }));
        session.post("Runtime.callFunctionOn", { objectId, functionDeclaration, arguments: values });
      });
    });
    return [...main[SLOT]];
  } finally {
    delete main[SLOT];
    session.disconnect();
  }
}
