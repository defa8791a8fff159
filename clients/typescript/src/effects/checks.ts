/** Checks of the arguments of steps, effects and idempotent functions. */

import { InvalidArgument } from "../errors.js";
import { isPlainObject, typeName } from "./json.js";

/** The values that an option may have. "function" and "string" stand for any value of that type. */
type Allowed = readonly string[] | "any";

export const ERROR_RULES = { classify: ["function"], otherErrors: ["notDone", "inDoubt"] } as const;

export function invalid(field: string, message: string): InvalidArgument {
  return new InvalidArgument(message, { facts: { field } });
}

export function checkName(name: unknown, usage: string): void {
  if (typeof name !== "string" || !name) throw invalid("name", `the name must be non-empty text: ${usage}`);
}

export function checkFunction(fn: unknown, usage: string): void {
  if (typeof fn === "function") return;
  if (fn instanceof Promise) fn.catch(() => {}); // the error below is the one to report
  throw invalid("fn", `expected a function, not ${typeName(fn)}. Pass it without calling it: ${usage}`);
}

export function checkOptions(options: unknown, known: Record<string, Allowed>): void {
  if (!isPlainObject(options)) throw invalid("options", `the options must be an object, not ${typeName(options)}`);
  for (const [name, value] of Object.entries(options)) {
    const allowed = Object.hasOwn(known, name) ? known[name] : undefined;
    if (!allowed) throw invalid(name, `unknown option ${name}. The options are ${Object.keys(known).join(", ")}`);
    if (value === undefined || allowed === "any" || allowed.includes(typeof value)) continue;
    if (typeof value === "string" && value !== "function" && allowed.includes(value)) continue;
    const choices = allowed.map((each) => (each === "function" || each === "string" ? `a ${each}` : `"${each}"`));
    throw invalid(name, `${name} must be ${choices.join(" or ")}`);
  }
}
