/** Checks of options, for callers that have no compiler. */

import { InvalidArgument } from "./errors.js";

/** A result of `typeof`, "signal" for an AbortSignal, or "any" for a value that is checked elsewhere. */
export type OptionType = "string" | "number" | "boolean" | "function" | "object" | "signal" | "any";

/** Throws `InvalidArgument` unless `options` is an object with only these names and types. Undefined means unset. */
export function checkOptions(options: unknown, owner: string, types: Readonly<Record<string, OptionType>>): void {
  const names = Object.keys(types).join(", ");
  if (typeof options !== "object" || options === null || Array.isArray(options)) {
    throw new InvalidArgument(`the options of ${owner} must be an object with any of: ${names}`);
  }
  for (const [field, value] of Object.entries(options)) {
    const facts = { field };
    if (!Object.hasOwn(types, field)) {
      throw new InvalidArgument(`${owner} has no option ${JSON.stringify(field)}. Use one of: ${names}`, { facts });
    }
    const type = types[field];
    if (value === undefined || type === "any") continue;
    if (type === "signal" ? !(value instanceof AbortSignal) : typeof value !== type || value === null) {
      const wanted = type === "signal" ? "AbortSignal" : type;
      throw new InvalidArgument(`the option ${field} of ${owner} must be of type ${wanted}`, { facts });
    }
  }
}
