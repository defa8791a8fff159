/** Checks of arguments, for callers that have no compiler. */

import { inspect } from "node:util";
import { InvalidArgument } from "./errors.js";

export function wrongValue(field: string, expected: string, value: unknown): InvalidArgument {
  const shown = inspect(value, { breakLength: Number.POSITIVE_INFINITY }).slice(0, 80);
  return new InvalidArgument(`${field} must be ${expected}, not ${shown}`, { facts: { field } });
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

/** Returns NAME from NAME or TENANT/NAME, normalized as the cluster does. */
export function jobName(name: unknown, tenant: string): string {
  const own = text(name, "job").normalize();
  const rest = own.startsWith(`${tenant}/`) ? own.slice(tenant.length + 1) : own;
  if (!rest || rest.includes("/")) throw wrongValue("job", `NAME or ${tenant}/NAME, in this agent's tenant`, name);
  return rest;
}
