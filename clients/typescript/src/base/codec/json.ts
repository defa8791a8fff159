/** JSON as Python writes and reads it: the same escapes and floats, and integers of any size. */

import { randomUUID } from "node:crypto";
import { invalid } from "../arguments.js";

const DEPTH_MAX = 150;
/** An object is written again for each reference to it, so without a limit the text could grow exponentially. */
const VALUES_MAX = 1_000_000;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

interface Dialect {
  /** Escapes every character outside ASCII. */
  ascii?: boolean;
  /** Sorts keys, and writes equal numbers alike. */
  canonical?: boolean;
  /** Replaces a value before it is written. The parts of the replacement are replaced in turn. */
  replace?(value: unknown): unknown;
  /** A further sentence for the error about an instance of a class. */
  instanceAdvice?: string;
}

export function isPlainObject(value: unknown): value is Record<string, unknown> {
  if (typeof value !== "object" || value === null) return false;
  // Jest runs code in another realm, which has its own Object.prototype.
  const prototype: unknown = Object.getPrototypeOf(value);
  return (prototype === null || Object.getPrototypeOf(prototype) === null) && !(Symbol.toStringTag in value);
}

export function typeName(value: unknown): string {
  if (value === null) return "null";
  if (typeof value === "object") return value.constructor?.name || "object";
  return typeof value === "number" && !Number.isFinite(value) ? String(value) : typeof value;
}

/** Writes `root`, or throws an `InvalidArgument` that names the part without a JSON form. `what` names the root. */
export function writeJson(root: unknown, what: string, dialect: Dialect): string {
  // The containers around the value that is being written.
  const open = new Set<unknown>();
  let count = 0;
  const reject = (path: string, problem: string): never => {
    throw invalid(what, `${path.slice(0, 200)} ${problem}`);
  };
  const quote = (text: string): string => (dialect.ascii ? escapeAscii(JSON.stringify(text)) : JSON.stringify(text));

  function write(original: unknown, path: string): string {
    count += 1;
    if (count > VALUES_MAX) reject(what, `contains more than ${VALUES_MAX} values`);
    const value = dialect.replace ? dialect.replace(original) : original;
    if (value === undefined || value === null) return "null";
    if (typeof value === "string") return quote(value);
    if (typeof value === "boolean" || typeof value === "bigint") return String(value);
    if (typeof value === "number" && Number.isFinite(value)) return writeNumber(value, dialect.canonical);
    if (!Array.isArray(value) && !isPlainObject(value)) {
      const advice = typeof value === "object" && dialect.instanceAdvice ? `. ${dialect.instanceAdvice}` : "";
      return reject(
        path,
        `is not plain data (${typeName(value)}). Convert it to text, numbers, arrays and objects${advice}`,
      );
    }
    if (open.has(original)) reject(path, "refers back to an object that contains it. Remove the cycle");
    if (open.size >= DEPTH_MAX) reject(what, `is nested more than ${DEPTH_MAX} levels deep`);
    open.add(original);
    const text = Array.isArray(value) ? writeArray(value, path) : writeObject(value, path);
    open.delete(original);
    return text;
  }

  function writeArray(value: unknown[], path: string): string {
    const items: string[] = [];
    for (const item of value) items.push(write(item, `${path}[${items.length}]`));
    return `[${items.join(",")}]`;
  }

  function writeObject(value: object, path: string): string {
    const fields = Object.entries(value).filter(([, item]) => item !== undefined);
    if (dialect.canonical) fields.sort(([left], [right]) => compareCodePoints(left, right));
    const members = fields.map(([key, item]) => `${quote(key)}:${write(item, `${path}.${key}`)}`);
    return `{${members.join(",")}}`;
  }

  return write(root, what);
}

/** Parses JSON. An integer that a number cannot hold safely becomes a bigint. */
export function readJson(text: string): unknown {
  const value: unknown = JSON.parse(text);
  // Every integer with fewer than 16 digits is safe.
  if (!/\d{16}/.test(text)) return value;
  // Node 20 does not give a reviver the source text, so large integers pass through the parser as marked strings.
  const mark = randomUUID();
  const marked = text.replace(STRING_OR_NUMBER, (token) =>
    /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token)) ? `"${mark}${token}"` : token,
  );
  return JSON.parse(marked, (_, item: unknown) =>
    typeof item === "string" && item.startsWith(mark) ? BigInt(item.slice(mark.length)) : item,
  );
}

export function escapeAscii(text: string): string {
  return text.replace(/[^ -~]/g, (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

/** Writes a number as Python does. An integer that is not safe is written as a float. */
function writeNumber(value: number, canonical = false): string {
  if (canonical && Number.isInteger(value) && Math.abs(value) <= 2 ** 53) return String(value);
  if (Object.is(value, -0)) return "-0.0";
  if (Number.isSafeInteger(value)) return String(value);
  const size = Math.abs(value);
  // Python switches to an exponent at these sizes, and writes it with at least two digits.
  if (size < 1e-4 || size >= 1e16) return value.toExponential().replace(/(?<=e[+-])\d$/, "0$&");
  return Number.isInteger(value) ? `${value}.0` : String(value);
}

/** Orders texts as Python does. JavaScript compares UTF-16 units, which puts emoji before U+E000 to U+FFFF. */
function compareCodePoints(left: string, right: string): number {
  for (let index = 0; ; index++) {
    const one = left.codePointAt(index) ?? -1;
    const other = right.codePointAt(index) ?? -1;
    const hasEnded = one < 0;
    if (one !== other || hasEnded) return one - other;
  }
}
