/** Short texts that describe steps, effects and their errors to operators. */

import { inspect } from "node:util";
import { escapeAscii, isPlainObject, typeName } from "./codec/json.js";
import { isSecretName, MASK, maskError, maskPairs, maskText } from "./codec/secrets.js";

/** The most that the cluster accepts for an error, and for the reason why a result is not stored. */
export const ERROR_BYTES_MAX = 4_096;
export const NOT_STORED_BYTES_MAX = 256;
const ERROR_END_LENGTH = 300;
const ARGUMENTS_BYTES_MAX = 4_096;
const NAME_BYTES_MAX = 128;
const DETAIL_BYTES_MAX = 256;
const DETAIL_DEPTH = 3;
const TEXT_SHOWN_MAX = 80;
const ITEMS_SHOWN_MAX = 12;
/** The depth of a summary and the length of its texts, from the most detailed to the least. */
const DETAIL_LEVELS = [
  { depth: 5, length: 3_000 },
  { depth: 4, length: 400 },
  { depth: 3, length: 80 },
  { depth: 2, length: 80 },
  { depth: 1, length: 80 },
];

const decoder = new TextDecoder();

/** Truncates a text to at most `size` bytes of UTF-8. Decoding as a stream leaves out a partial character. */
export function shorten(text: string, size: number): string {
  const bytes = Buffer.from(String(text).slice(0, size));
  // A stream needs a native converter of its own, which is slow to create and to collect.
  if (bytes.length <= size) return decoder.decode(bytes);
  return new TextDecoder().decode(bytes.subarray(0, size), { stream: true });
}

/** Masks an error's credentials. Cuts out the middle of a long one, whose cause can be at either end. */
export function shortenError(whole: string): string {
  const text = maskError(whole);
  if (Buffer.byteLength(text) <= ERROR_BYTES_MAX) return shorten(text, ERROR_BYTES_MAX);
  const end = shorten(` ... ${text.slice(-ERROR_END_LENGTH)}`, ERROR_BYTES_MAX);
  return shorten(text, ERROR_BYTES_MAX - Buffer.byteLength(end)) + end;
}

/** Quotes a user's text for a log line, so that it cannot forge another line. */
export function quoted(text: string): string {
  return JSON.stringify(text).replace(/[\p{C}\p{Zl}\p{Zp}]/gu, escapeAscii);
}

/** Returns the text of anything that can be thrown, with credentials masked. Never throws. */
export function errorText(error: unknown): string {
  try {
    const hasCause = error instanceof Error && error.cause instanceof Error;
    return maskError(hasCause ? `${error} (${error.cause})` : String(error));
  } catch {
    return "an error without a text";
  }
}

/** Returns a call's name, and its key or else its shortened input with secrets masked. */
export function describeCall(name: string, input: unknown, key: unknown): { name: string; detail: string } {
  const summary = typeof key === "string" ? maskText(key) : summarize(key ?? input ?? "", DETAIL_DEPTH);
  const text = typeof summary === "string" ? summary : JSON.stringify(summary);
  const isEmpty = text === "{}" || text === "[]";
  return { name: shorten(name, NAME_BYTES_MAX), detail: isEmpty ? "" : shorten(text, DETAIL_BYTES_MAX) };
}

/** Returns a call's input as JSON with secrets masked, with as much detail as fits into a call report. */
export function describeArguments(input: unknown): string {
  let text = "";
  try {
    for (const { depth, length } of DETAIL_LEVELS) {
      text = JSON.stringify(summarize(input, depth, length, "...")) ?? "";
      if (Buffer.byteLength(text) <= ARGUMENTS_BYTES_MAX) break;
    }
  } catch {} // A proxy can throw.
  return shorten(text, ARGUMENTS_BYTES_MAX);
}

/** Returns a shortened copy with secrets masked. `more` marks a collection whose further items are left out. */
function summarize(value: unknown, depth: number, length = TEXT_SHOWN_MAX, more = ""): unknown {
  if (value === undefined || value === null || typeof value === "boolean" || typeof value === "number") return value;
  const summarizeItem = (item: unknown): unknown => summarize(item, depth - 1, length, more);
  const truncate = <T>(all: T[], ellipsis: T): T[] => {
    const shown = all.slice(0, ITEMS_SHOWN_MAX);
    if (more && all.length > ITEMS_SHOWN_MAX) shown.push(ellipsis);
    return shown;
  };
  if (depth && Array.isArray(value)) return truncate([...maskPairs(value, isSecretName)], more).map(summarizeItem);
  if (depth && isPlainObject(value)) {
    const read = (key: string): [string, unknown] => {
      const property = Object.getOwnPropertyDescriptor(value, key);
      return [key, property?.get ? "<getter>" : property?.value]; // A getter may start a query.
    };
    const shown = truncate(
      Object.keys(value)
        .slice(0, ITEMS_SHOWN_MAX + 1)
        .map(read),
      [more, more],
    );
    return Object.fromEntries(shown.map(([key, item]) => [key, isSecretName(key) ? MASK : summarizeItem(item)]));
  }
  if (value instanceof Date) return value.toJSON();
  const text = toSafeText(value, length);
  return text.length <= length ? text : `${text.slice(0, length)}...`;
}

/** Returns a text with secrets masked. An object is shown only by its type, because it may contain credentials. */
function toSafeText(value: unknown, shownLength: number): string {
  if (typeof value !== "string" && typeof value !== "bigint") return `<${typeName(value)}>`;
  // Mask more text than is shown, so that a secret which crosses the cut is still recognized.
  return maskText(String(value).slice(0, shownLength + ARGUMENTS_BYTES_MAX));
}

/** Returns one line for anything that can be thrown, with credentials masked. */
export function describe(error: unknown): string {
  if (!(error instanceof Error)) return maskError(typeof error === "string" ? error : inspect(error, { depth: 2 }));
  const cause = error.cause instanceof Error ? ` (${error.cause.message})` : "";
  return `${error.name}: ${maskError(error.message + cause)}`;
}
