/** Checks of the arguments of steps, effects and idempotent functions. */

import { invalid } from "./arguments.js";
import { typeName } from "./codec/json.js";

export function checkName(name: unknown, usage: string): void {
  if (typeof name !== "string" || !name) throw invalid("name", `the name must be non-empty text: ${usage}`);
}

export function checkFunction(fn: unknown, usage: string): void {
  if (typeof fn === "function") return;
  if (fn instanceof Promise) fn.catch(() => {}); // the error below is the one to report
  throw invalid("fn", `expected a function, not ${typeName(fn)}. Pass it without calling it: ${usage}`);
}
