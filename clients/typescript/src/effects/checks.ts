/** Checks of the arguments of steps, effects and idempotent functions. */

import { wrongValue } from "../arguments.js";
import { InvalidArgument } from "../errors.js";
import { typeName } from "./json.js";

export const ERROR_RULES = { classify: "function", otherErrors: "string" } as const;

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

export function checkChoice(value: unknown, field: string, choices: string[], other = ""): void {
  if (value === undefined || choices.includes(value as string)) return;
  throw wrongValue(field, choices.map((each) => `"${each}"`).join(" or ") + other, value);
}
