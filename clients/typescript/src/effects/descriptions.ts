/** Short texts that describe steps, effects and their errors to operators. */

import { escapeAscii, isPlainObject, typeName } from "./json.js";

/** The most that the cluster accepts for an error, and for the reason why a result is not stored. */
export const ERROR_BYTES_MAX = 4_096;
export const NOT_STORED_BYTES_MAX = 256;
const SECRET = /passw|secret|token|auth|credential|cookie|api.?key|private.?key/i;
const TEXT_SHOWN_MAX = 80;
const ITEMS_SHOWN_MAX = 12;

/** Truncates a text to at most `size` bytes of UTF-8. Decoding as a stream leaves out a partial character. */
export function shorten(text: string, size: number): string {
  return new TextDecoder().decode(Buffer.from(String(text).slice(0, size)).subarray(0, size), { stream: true });
}

/** Quotes a user's text for a log line, so that it cannot forge another line. */
export function quoted(text: string): string {
  return JSON.stringify(text).replace(/[\p{C}\p{Zl}\p{Zp}]/gu, escapeAscii);
}

export function errorText(error: unknown): string {
  try {
    return error instanceof Error && error.cause instanceof Error ? `${error} (${error.cause})` : String(error);
  } catch {
    return "an error without a text";
  }
}

/** Returns a call's name, and its key or else its shortened input with secrets masked. */
export function describeCall(name: string, input: unknown, key: unknown): { name: string; detail: string } {
  const summary = typeof key === "string" ? key : summarize(key ?? input ?? "", 3);
  const text = typeof summary === "string" ? summary : JSON.stringify(summary);
  return { name: shorten(name, 128), detail: text === "{}" || text === "[]" ? "" : shorten(text, 256) };
}

function summarize(value: unknown, depth: number): unknown {
  if (value === undefined || value === null || typeof value === "boolean" || typeof value === "number") return value;
  if (depth && Array.isArray(value)) return value.slice(0, ITEMS_SHOWN_MAX).map((item) => summarize(item, depth - 1));
  if (depth && isPlainObject(value)) {
    const shown = Object.entries(value).slice(0, ITEMS_SHOWN_MAX);
    return Object.fromEntries(shown.map(([key, item]) => [key, SECRET.test(key) ? "***" : summarize(item, depth - 1)]));
  }
  if (value instanceof Date) return value.toJSON();
  // Show only the type of any other object, because its text may contain credentials.
  const text = typeof value === "string" || typeof value === "bigint" ? String(value) : `<${typeName(value)}>`;
  return text.length <= TEXT_SHOWN_MAX ? text : `${text.slice(0, TEXT_SHOWN_MAX)}...`;
}
