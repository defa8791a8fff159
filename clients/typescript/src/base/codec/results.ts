/**
 * The stored results of steps and effects, in the Python client's two formats: plain JSON, or `PREFIX` followed by
 * `[classes, tree]`. Every array in the tree starts with a tag that names a type.
 */

import { isUtf8 } from "node:buffer";
import { isBoxedPrimitive, isDate, isMap, isSet, isUint8Array } from "node:util/types";
import { STORE_ELSEWHERE } from "../remedies.js";
import { escapeAscii, isPlainObject, readJson, writeJson } from "./json.js";
import { nonFiniteName } from "./keys.js";
import { flattenQueryResult, hasQueryResult, restoreQueryResult } from "./query-results.js";
import { VALUE_BYTES_MAX } from "./values.js";

const FAMILY = "tenure-value:";
const PREFIX = `${FAMILY}1:`;
/**
 * What a call has changed in its loop's state is an unused entry among the classes, on a line of its own. So an older
 * client still reads the result. If it could not, it would run a failed tool again after the model was told its error.
 */
const CHANGES = "tenure/changes";
const CHANGES_WITHOUT_RESULT = `${CHANGES}-only`;
const RESPONSE_CLASS = ["tenure._stored_response", "StoredResponse"];
const RETURN_KEYS = "For the objects of an ORM, return primary keys";
const STATUSES_WITHOUT_BODY = [204, 205, 304];

/** The value for the caller, and either the bytes to store or the reason why there are none. */
export type Stored<T> =
  { value: T; bytes: Uint8Array } | { value: T; bytes?: undefined; whyNot: string; isOversized?: true };

/**
 * Prepares a result for storage. The caller gets a decoded copy, so that the first call and a replay are alike.
 * If it contains a result of node-postgres, the caller keeps the original.
 * With `instances`, an instance of a class without methods is stored as a plain object.
 */
export function storeResult<T>(value: T, kind: "step" | "effect", { instances = false } = {}): Stored<T> {
  try {
    if (kind === "effect" && isResponse(value)) return { value, bytes: writeResponse(value.status) };
    if (instances && isAxiosResponse(value)) {
      // A response of axios also holds its socket and its credentials.
      const { status, statusText, data } = value;
      return { ...storeResult({ status, statusText, data }, kind, { instances }), value };
    }
    const text = value === undefined ? "" : writeResult(value, { ascii: kind === "effect", instances });
    const bytes = Buffer.from(text);
    const keepsOriginal = hasQueryResult(bytes);
    // This call is a check. It throws for another instance, which only a replay would turn into a plain object.
    if (keepsOriginal && instances) writeResult(value, {});
    if (bytes.length <= VALUE_BYTES_MAX) return { value: keepsOriginal ? value : (readResult(bytes) as T), bytes };
    // durable/oversized.ts reads this wording.
    const whyNot = `it has ${bytes.length} bytes, and the limit is ${VALUE_BYTES_MAX}. ${STORE_ELSEWHERE}`;
    return { value, whyNot, isOversized: true };
  } catch (error) {
    return { value, whyNot: error instanceof Error ? error.message : "reading it failed" };
  }
}

/** Writes a response in the form that the Python client uses. The headers are JSON text, which needs no tags. */
function writeResponse(status: number, body?: Buffer, headers?: string[][]): Buffer {
  const state = { status_code: status, content: toTaggedNode(body) ?? null, headers: JSON.stringify(headers) };
  return Buffer.from(PREFIX + JSON.stringify([[RESPONSE_CLASS], ["instance", 0, "object", ["list"], state]]));
}

export function isResponse(value: unknown): value is Response {
  return Object.prototype.toString.call(value) === "[object Response]";
}

function isAxiosResponse(value: unknown): value is Record<string, unknown> {
  return isPlainObject(value) && ["status", "data", "config", "request"].every((name) => name in value);
}

/** Writes plain JSON if no part needs a tag, and otherwise the tagged format. */
function writeResult(value: unknown, { ascii = false, instances = false, mayBePlain = true }): string {
  const flatten = instances ? asData : (item: unknown) => item;
  let plain = mayBePlain;
  const replace = (item: unknown): unknown => {
    if (Array.isArray(item)) return ["list", ...item];
    const node = toTaggedNode(item) ?? flattenQueryResult(item);
    if (node === undefined) return flatten(item);
    plain = false;
    return node;
  };
  // Writing the tagged tree also finds out whether any part needs a tag.
  const tree = writeJson(value, "result", { replace, instanceAdvice: RETURN_KEYS });
  return plain ? writeJson(value, "result", { ascii, replace: flatten }) : `${PREFIX}[[],${tree}]`;
}

/** Returns the fields and the getters' values of an instance whose class has no methods, or else the value itself. */
export function asData(value: unknown): unknown {
  if (typeof value !== "object" || value === null || isPlainObject(value)) return value;
  if (isBoxedPrimitive(value)) return value.valueOf();
  const data: Record<string, unknown> = {};
  // Go through the class and its base classes, without `Object`. Any member but a getter counts as a method.
  for (
    let each = Object.getPrototypeOf(value);
    each && Object.getPrototypeOf(each);
    each = Object.getPrototypeOf(each)
  ) {
    for (const name of Reflect.ownKeys(each)) {
      if (name === "constructor") continue;
      if (typeof name !== "string" || !Object.getOwnPropertyDescriptor(each, name)?.get) return value;
      try {
        data[name] = Reflect.get(value, name);
      } catch {} // A getter may throw for a part that the result lacks.
    }
  }
  return { ...data, ...value };
}

/** The UTC offset of a stored Date. */
const NO_OFFSET = Symbol("no offset");

/** Plain JSON would turn a small bigint into a number, and Python does not parse very long decimal integers. */
function needsTag(integer: bigint): boolean {
  const isSmall = Number.isSafeInteger(Number(integer));
  const isVeryLong = !Number.isFinite(Number(integer));
  return isSmall || isVeryLong;
}

/** Returns the node `[tag, ...parts]` for a value that JSON lacks, or undefined if no tag applies. */
function toTaggedNode(value: unknown): unknown[] | undefined {
  if (typeof value === "number" && !Number.isFinite(value)) return ["float", nonFiniteName(value)];
  if (typeof value === "bigint" && needsTag(value)) {
    return ["int", value < 0n ? `-0x${(-value).toString(16)}` : `0x${value.toString(16)}`];
  }
  if (isUint8Array(value)) return ["bytes", Buffer.from(value).toString("base64")];
  if (isSet(value)) return ["set", ...value];
  if (isMap(value)) return ["dict", ...[...value].flat()];
  if (value === NO_OFFSET) return ["timedelta", 0, 0, 0];
  if (!isDate(value)) return undefined;
  const isYearInPythonRange = value.getUTCFullYear() >= 1 && value.getUTCFullYear() <= 9999;
  if (!isYearInPythonRange) return undefined;
  const yearToSecond = value.toISOString().match(/\d+/g)?.slice(0, 6).map(Number) ?? [];
  const microsecond = value.getUTCMilliseconds() * 1000;
  const fold = 0;
  const zoneKey = null;
  return ["datetime", ...yearToSecond, microsecond, fold, zoneKey, NO_OFFSET, "UTC"];
}

/** Returns the result in the tagged format, with the changes as the last entry among its classes. See `CHANGES`. */
export function attachChanges(result: Uint8Array, changes: string): Uint8Array {
  if (!changes) return result;
  const text = Buffer.from(result).toString();
  const tagged = text.startsWith(PREFIX) ? text : writeResult(readResult(result), { mayBePlain: false });
  const entry = JSON.stringify([result.length ? CHANGES : CHANGES_WITHOUT_RESULT, changes]);
  const endOfClasses = tagged.indexOf("],");
  const hasClasses = tagged[endOfClasses - 1] !== "[";
  const separator = hasClasses ? "," : "";
  return Buffer.from(`${tagged.slice(0, endOfClasses)}${separator}\n${entry}\n${tagged.slice(endOfClasses)}`);
}

/** Returns the changes that are stored with a result, or "". */
export function readChanges(stored: Uint8Array = new Uint8Array()): string {
  if (stored[0] !== PREFIX.charCodeAt(0)) return ""; // Most results are plain JSON, and need no decoding here.
  const [first, entry] = Buffer.from(stored).toString().split("\n", 2);
  if (!first?.startsWith(PREFIX) || !entry?.startsWith(`["${CHANGES}`)) return "";
  const [, changes] = JSON.parse(entry);
  return changes;
}

/** Returns a stored result. Throws if it is damaged, or contains a Python type that JavaScript lacks. */
export function readResult(bytes: Uint8Array): unknown {
  if (bytes.length === 0) return undefined;
  const text = new TextDecoder("utf-8", { fatal: true }).decode(isUtf8(bytes) ? bytes : escapeSurrogates(bytes));
  if (!text.startsWith(FAMILY)) return readJson(text);
  if (!text.startsWith(PREFIX)) throw new Error("a newer Tenure client wrote it. Upgrade this client");
  const [classes, tree] = readJson(text.slice(PREFIX.length)) as [string[][], unknown];
  const hasOnlyChanges = classes[0]?.[0] === CHANGES_WITHOUT_RESULT;
  return hasOnlyChanges ? undefined : decode(tree, classes);
}

/** Python stores a lone surrogate as three bytes that are not valid UTF-8. This replaces them with a JSON escape. */
function escapeSurrogates(bytes: Uint8Array): Buffer {
  const raw = Buffer.from(bytes).toString("latin1");
  const escaped = raw.replace(/\xed[\xa0-\xbf][\x80-\xbf]/g, (encoded) => {
    const code = 0xd000 | ((encoded.charCodeAt(1) & 0x3f) << 6) | (encoded.charCodeAt(2) & 0x3f);
    return escapeAscii(String.fromCharCode(code));
  });
  return Buffer.from(escaped, "latin1");
}

/** Rebuilds a node of the tagged format. A Python object refers to its class by an index into `classes`. */
function decode(node: unknown, classes: string[][]): unknown {
  if (isPlainObject(node)) {
    const entries = Object.entries(node).map(([key, item]) => [key, decode(item, classes)]);
    return restoreQueryResult(Object.fromEntries(entries));
  }
  if (!Array.isArray(node)) return node;
  const [tag, ...parts] = node as [string, ...unknown[]];
  if (tag === "datetime") {
    // Without an offset, the datetime has no time zone, and `fromPythonType` rejects it.
    const utcOffset = parts[9];
    if (Array.isArray(utcOffset)) return toDate(parts as number[], utcOffset);
  }
  const items = parts.map((part) => decode(part, classes));
  if (tag !== "instance") return fromPythonType(tag, items);
  const [index, base, content, state] = items as [number, string, unknown[], Record<string, unknown>];
  // An instance of a subclass of a built-in type, such as a named tuple, becomes that type.
  if (base !== "object") return fromPythonType(base, content);
  if (classes[index]?.[0] === RESPONSE_CLASS[0]) return toResponse(state);
  // A pydantic model, a dataclass or another Python object becomes a plain object with its fields.
  const fields = Object.entries(state).filter(([name]) => !/^__(pydantic_\w+|fields_set)__$/.test(name));
  return { ...Object.fromEntries(fields), ...(state.__pydantic_extra__ as object | undefined) };
}

/** Returns the JavaScript counterpart of the Python type `tag`, made from its decoded parts. */
function fromPythonType(tag: string, parts: unknown[]): unknown {
  const [first] = parts;
  switch (tag) {
    case "list":
    case "tuple":
      return parts;
    case "set":
    case "frozenset":
      return new Set(parts);
    case "dict":
      return toMap(parts);
    case "bytes":
    case "bytearray":
      return Buffer.from(String(first), "base64");
    case "int":
      return String(first).startsWith("-") ? -BigInt(String(first).slice(1)) : BigInt(String(first));
    case "float":
      return Number(String(first).replace("inf", "Infinity"));
    case "str":
    case "Decimal":
    case "UUID":
    case "OrderedDict":
      return first;
    case "enum":
      return parts[2];
    default: {
      const type = tag === "datetime" ? "datetime without a time zone" : tag;
      throw new Error(`it contains a Python ${type}, which JavaScript lacks. Return JSON data in both languages`);
    }
  }
}

function toMap(keysAndValues: unknown[]): Map<unknown, unknown> {
  const map = new Map();
  for (let at = 0; at < keysAndValues.length; at += 2) map.set(keysAndValues[at], keysAndValues[at + 1]);
  return map;
}

function toDate([year = 0, month = 0, day, hour, minute, second, micros = 0]: number[], offset: number[]): Date {
  const [, offsetDays = 0, offsetSeconds = 0] = offset;
  const date = new Date(Date.UTC(2000, 0, 1, hour, minute, second, micros / 1000));
  date.setUTCFullYear(year, month - 1, day); // `Date.UTC` would add 1900 to a year below 100.
  const offsetMs = (offsetDays * 86_400 + offsetSeconds) * 1000;
  return new Date(date.getTime() - offsetMs);
}

function toResponse({ status_code, content, headers = "[]" }: Record<string, unknown>): Response {
  const status = Number(status_code);
  const init = { status, headers: JSON.parse(String(headers)) };
  if (STATUSES_WITHOUT_BODY.includes(status)) return new Response(null, init);
  if (isUint8Array(content)) return new Response(content, init);
  const missing = new Error("the body of this response was not stored. Let the effect return the data that you need");
  return new Response(new ReadableStream({ start: (body) => body.error(missing) }), { status });
}

/** A `Response` does not show whether its body is a stream, so one that takes longer to read counts as a stream. */
const READ_MS = 1_000;

/** Returns whether the program has built this response itself. One from `fetch` has another type. */
export const isRouteResponse = (value: unknown): value is Response => isResponse(value) && value.type === "default";

/** Stores a web route's response whole, so that a duplicate gets the same. */
export async function storeRouteResponse<T extends Response>(value: T): Promise<Stored<T>> {
  try {
    const bytes = writeResponse(value.status, await readBody(value.clone()), [...value.headers]);
    if (bytes.length > VALUE_BYTES_MAX)
      throw new Error(`it has ${bytes.length} bytes, and the limit is ${VALUE_BYTES_MAX}`);
    return { value, bytes };
  } catch (error) {
    return { value, whyNot: error instanceof Error ? error.message : "reading it failed" };
  }
}

async function readBody({ body }: Response): Promise<Buffer> {
  const chunks: Uint8Array[] = [];
  let size = 0;
  const write = (chunk: Uint8Array): void => {
    size += chunk.length;
    if (size > VALUE_BYTES_MAX) throw new RangeError();
    chunks.push(chunk);
  };
  const timeout = new AbortController();
  const timer = setTimeout(() => timeout.abort(), READ_MS);
  try {
    // Cancelling a clone settles only when the original has ended too, so nothing may wait for that.
    await body?.pipeTo(new WritableStream({ write }), { signal: timeout.signal, preventCancel: true });
  } catch {
    body?.cancel().catch(() => {});
    throw new Error("the response is a stream, or too large. Return a short body, or a redirect to it");
  } finally {
    clearTimeout(timer);
  }
  return Buffer.concat(chunks);
}
