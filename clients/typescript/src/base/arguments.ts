/** Checks of arguments and options, for callers that have no compiler. */

import { inspect } from "node:util";
import { InvalidArgument } from "./errors.js";

const GROUP_BYTES_MAX = 256;

/** A result of `typeof`, "signal" for an AbortSignal, or "any" for a value that is checked elsewhere. */
export type OptionType = "string" | "number" | "boolean" | "function" | "object" | "signal" | "any";

export function invalid(field: string, message: string): InvalidArgument {
  return new InvalidArgument(message, { facts: { field } });
}

export function wrongValue(field: string, expected: string, value: unknown): InvalidArgument {
  const shown = inspect(value, { breakLength: Number.POSITIVE_INFINITY }).slice(0, 80);
  return invalid(field, `${field} must be ${expected}, not ${shown}`);
}

export function unknownOption(owner: string, field: string, known: string[], near: string[] = []): InvalidArgument {
  const remedy = near.length ? `Did you mean ${near.join(" or ")}?` : `Remove it, or use one of: ${known.join(", ")}`;
  return invalid(field, `${owner} has no option ${JSON.stringify(field)}. ${remedy}`);
}

/** Throws `InvalidArgument` unless `options` is an object with only these names and types. Undefined means unset. */
export function checkOptions(options: unknown, owner: string, types: Readonly<Record<string, OptionType>>): void {
  const known = Object.keys(types);
  if (typeof options !== "object" || options === null || Array.isArray(options)) {
    throw new InvalidArgument(`the options of ${owner} must be an object with any of: ${known.join(", ")}`);
  }
  for (const [field, value] of Object.entries(options)) {
    if (!known.includes(field)) throw unknownOption(owner, field, known);
    const type = types[field];
    if (value === undefined || type === "any") continue;
    if (!hasType(value, type)) {
      const wanted = type === "signal" ? "AbortSignal" : type;
      throw invalid(field, `the option ${field} of ${owner} must be of type ${wanted}`);
    }
  }
}

function hasType(value: unknown, type: OptionType | undefined): boolean {
  if (type === "signal") return value instanceof AbortSignal;
  return typeof value === type && value !== null;
}

export function checkChoice(value: unknown, field: string, choices: string[], otherChoiceText = ""): void {
  if (value === undefined || choices.includes(value as string)) return;
  throw wrongValue(field, choices.map((each) => `"${each}"`).join(" or ") + otherChoiceText, value);
}

export function text(value: unknown, field: string): string {
  if (typeof value !== "string") throw wrongValue(field, "text", value);
  return value;
}

export function flag(value: unknown, field: string): boolean {
  if (typeof value !== "boolean") throw wrongValue(field, "true or false", value);
  return value;
}

/** Accepts a whole number. By default, it must fit into 32 bits. */
export function whole(value: unknown, field: string, most = 2 ** 31 - 1): number {
  if (typeof value !== "number" || !Number.isInteger(value)) throw wrongValue(field, "a whole number", value);
  if (Math.abs(value) > most) throw wrongValue(field, "a smaller number", value);
  return value;
}

/** Returns the milliseconds since 1970. */
export function time(value: unknown, field: string): number {
  if (!(value instanceof Date) || Number.isNaN(value.getTime())) throw wrongValue(field, "a valid Date", value);
  return value.getTime();
}

export function entries(value: unknown, field: string): [string, unknown][] {
  if (Object.prototype.toString.call(value) !== "[object Object]") throw wrongValue(field, "an object", value);
  return Object.entries(value as object);
}

/** Returns a group as the API takes it, where "" means none. An empty name would silently lose the order. */
export function groupName(group: unknown): string {
  if (group === undefined) return "";
  if (typeof group !== "string" || !group || group.includes("\0")) {
    const { message } = wrongValue("group", "text that is not empty and has no NUL", group);
    throw invalid("group", `${message}: pass one such as "ticket-7", or omit it`);
  }
  const size = Buffer.byteLength(group);
  if (size <= GROUP_BYTES_MAX) return group;
  throw invalid("group", `group has ${size} bytes, and the limit is ${GROUP_BYTES_MAX}: pass an ID or a hash`);
}

/** Returns NAME from NAME or TENANT/NAME, normalized as the cluster does. */
export function jobName(name: unknown, tenant: string): string {
  const own = text(name, "job").normalize();
  const rest = own.startsWith(`${tenant}/`) ? own.slice(tenant.length + 1) : own;
  if (!rest || rest.includes("/")) throw wrongValue("job", `NAME or ${tenant}/NAME, in this agent's tenant`, name);
  return rest;
}
