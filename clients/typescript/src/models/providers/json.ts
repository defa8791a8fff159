/** Tolerant reading of what providers and SDKs produce. */

export type Fields = Record<string, unknown>;

/** Returns the value if it is an object, and otherwise an empty one. */
export function fields(value: unknown): Fields {
  return typeof value === "object" && value !== null ? (value as Fields) : {};
}

export function entries(value: unknown): Fields[] {
  return Array.isArray(value) ? value.map(fields) : [];
}

/** Returns undefined for malformed JSON. */
export function parse(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
