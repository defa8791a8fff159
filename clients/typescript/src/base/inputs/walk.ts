/**
 * Copies the inputs of a call, whole. Two values are the same input exactly if their copies have the same text.
 *
 * Rules
 *   * Standard values, collections, plain objects and the classes that are marked `data` are copied.
 *   * A function counts by the variables that it has captured, and by its name unless it is a method.
 *   * A resource, and whatever varies, is left out of an object, and is null in a list.
 *   * The items of a collection have its name, so "lines.at" names a field of every line.
 *   * In an instance, null equals an absent field. In a plain object, only undefined does.
 *   * Any other value is `Unsupported`.
 */

import { createHash } from "node:crypto";
import * as types from "node:util/types";
import { isPlainObject, typeName } from "../codec/json.js";
import { shortHash } from "../codec/keys.js";
import { flattenQueryResult } from "../codec/query-results.js";
import { Closure, isArrow, readClosure, usesThis, type Variable } from "./closures.js";
import { canBeData, findHiddenState, findMark } from "./marks.js";

/** A longer text is replaced with its hash, so that an object which many others share is written only once. */
const TEXT_LENGTH_MAX = 200;
/** Any other key may be a value, such as an address, which no message may show. */
export const FIELD_NAME = /^[#$A-Za-z_][\w$-]{0,39}$/;

/** The content of a blob cannot be read at once. */
export const blobDigests = new WeakMap<Blob, string>();

/** The copy of one value. */
export class Part {
  readonly text: string;

  constructor(
    text: string,
    readonly value?: unknown,
    readonly content: Content = {},
  ) {
    this.text = text.length > TEXT_LENGTH_MAX ? `#${shortHash(text)}` : text;
  }
}

interface Content {
  /** The kind of an object or a list. */
  tag?: string;
  fields?: Map<string, Part>;
  /** The names of the fields that are left out. */
  skipped?: readonly string[];
  items?: Part[];
}

export const SKIPPED = new Part("null");

/** What the inputs of one call share. */
export interface Reading {
  /** Chooses further objects that do not count, such as the state of the enclosing loops. */
  isIgnored?(value: object): boolean;
  /** Chooses the captured variables that belong to the process. */
  isGlobal?(variable: Variable): boolean;
  /** True if an unsupported value counts by its class, and is no error. */
  isLenient?: boolean;
}

export class Unsupported extends Error {
  constructor(readonly value: unknown) {
    super(typeName(value));
  }
}

export class Walk {
  readonly blobs = new Set<Blob>();
  /** The names of the fields around the value that is being read. A list adds undefined. An error leaves them here. */
  readonly route: (string | undefined)[] = [];
  /** True if a lenient walk has met an unsupported value. */
  isPartial = false;
  /** An object that is still being read has no part. */
  readonly #parts = new Map<object, Part | undefined>();
  readonly #open: object[] = [];

  constructor(private readonly reading: Reading = {}) {}

  /** `varies` has the paths inside the value that do not count. `name` is that of its field or variable. */
  read(value: unknown, varies: readonly string[] = [], name = ""): Part {
    if (value === undefined || value === null) return new Part("null", value);
    if (typeof value === "string") return new Part(JSON.stringify(value), value);
    if (typeof value === "symbol") return new Part(`symbol${JSON.stringify(String(value))}`, String(value));
    if (typeof value !== "object" && typeof value !== "function") return new Part(String(value), value);
    if (value instanceof Part) return value;
    if (this.#parts.has(value)) {
      return this.#parts.get(value) ?? new Part(`^${this.#open.length - this.#open.lastIndexOf(value)}`, "<cycle>");
    }
    this.#parts.set(value, undefined);
    this.#open.push(value);
    const part = this.#readObject(value, varies, name);
    this.#open.pop();
    this.#parts.set(value, part);
    return part;
  }

  #readObject(value: object, varies: readonly string[], name: string): Part {
    const mark = findMark(value);
    if (mark === "resource" || this.reading.isIgnored?.(value)) return SKIPPED;
    if (value instanceof Closure) return this.#readVariables(value, "", varies);
    if (typeof value === "function") return this.#readFunction(value, value.name === name ? "" : value.name, varies);
    const plain = isPlainObject(value) ? value : flattenQueryResult(value);
    if (plain) return this.#readFields(value, "", listFields(plain), varies);

    const standard = this.#readStandard(value, varies);
    const prototype = Object.getPrototypeOf(value);
    const isReadable = standard && !hasPrivateExtension(value);
    if (isReadable && !isExtended(value)) return standard;
    if (!isReadable && (mark !== "data" || !canBeData(prototype))) return this.#reject(value);
    const fields = listFields(value);
    const needsJson = !isReadable && (!fields.length || findHiddenState(prototype));
    const json = needsJson ? (value as Date).toJSON?.() : undefined;
    const hidden = standard && needsJson ? [standard, json] : (standard ?? json);
    const all = isPlainObject(hidden) ? listFields(hidden) : [["value", hidden] as Variable];
    // A bundler adds an underscore to the name of a class that refers to itself.
    return this.#readFields(value, typeName(value).replace(/^_/, ""), mergeFields(fields, all), varies);
  }

  #readStandard(value: object, varies: readonly string[]): Part | undefined {
    if (Array.isArray(value)) return this.#readItems(value, "", value, { varies });
    if (types.isSet(value)) return this.#readItems(value, "Set", value, { varies, isSorted: true });
    if (types.isMap(value)) return this.#readItems(value, "Map", value, { varies, isSorted: true });
    if (types.isDate(value)) return new Part(`Date(${value.getTime()})`, value.toJSON());
    if (types.isBoxedPrimitive(value)) return this.read(value.valueOf());
    if (types.isNativeError(value)) return this.#readItems(value, "Error", [value.name, value.message]);
    // A tag also matches the copy of a standard class in a library.
    const tag = Object.prototype.toString.call(value).slice("[object ".length, -1);
    if (types.isAnyArrayBuffer(value) || ArrayBuffer.isView(value)) {
      const bytes = toBytes(value);
      return new Part(`${tag}(${digestBytes(bytes)})`, bytes);
    }
    if (/^(RegExp|URL|Temporal\.\w+)$/.test(tag)) return new Part(tag + JSON.stringify(String(value)), String(value));
    if (/^(URLSearchParams|FormData|Headers)$/.test(tag)) return this.#readItems(value, tag, value as FormData);
    if (value instanceof Request && !value.body) {
      return this.#readItems(value, tag, [value.method, value.url, value.headers]);
    }
    if (!(value instanceof Blob)) return undefined;
    this.blobs.add(value);
    return this.#readItems(value, tag, [Reflect.get(value, "name"), value.type, value.size, blobDigests.get(value)]);
  }

  #readItems(
    value: object,
    tag: string,
    content: Iterable<unknown>,
    { isSorted = false, varies = [] as readonly string[] } = {},
  ): Part {
    this.route.push(undefined);
    const items = Array.from(content, (each) => this.read(each, varies));
    this.route.pop();
    const texts = items.map((each) => each.text);
    return new Part(`${tag}[${(isSorted ? texts.sort() : texts).join()}]`, value, { tag, items });
  }

  /** A plain object has no `tag`. */
  #readFields(value: object, tag: string, entries: Variable[], varies: readonly string[]): Part {
    const content = this.#readEntries(tag, entries, varies, { keepsNull: isPlainObject(value) });
    const texts = [...content.fields].map(([name, part]) => `${JSON.stringify(name)}:${part.text}`);
    return new Part(`${tag && JSON.stringify(tag)}{${texts.join()}}`, value, content);
  }

  #readEntries(tag: string, entries: Variable[], varies: readonly string[], { keepsNull = false } = {}) {
    const fields = new Map<string, Part>();
    const skipped = [...varies];
    for (const [name, value] of entries) {
      if (value === undefined || (value === null && !keepsNull) || varies.includes(name)) continue;
      this.route.push(name);
      const isItem = !tag && !FIELD_NAME.test(name);
      const part = this.read(value, [...listInside(varies, name), ...(isItem ? varies : [])], name);
      this.route.pop();
      if (part === SKIPPED) skipped.push(name);
      else fields.set(name, part);
    }
    return { tag, fields, skipped };
  }

  #readFunction(fn: object, name: string, varies: readonly string[]): Part {
    // The `this` of an arrow function in an instance's field is that instance, which is being read.
    const holder = this.#open.at(-2);
    const isClassField = holder !== undefined && findMark(holder) === "data";
    const closure = !isClassField && isArrow(fn) && usesThis(fn) ? undefined : readClosure(fn);
    return closure ? this.#readVariables(closure, name, varies) : this.#reject(fn);
  }

  #readVariables({ variables }: Closure, name: string, varies: readonly string[]): Part {
    const own = variables.filter((each) => !this.reading.isGlobal?.(each));
    const content = this.#readEntries(`function ${name}`, own, varies);
    if (!name && !content.fields.size) return SKIPPED;
    // A minifier renames variables, so the text has only their values.
    const texts = own.map(([each]) => content.fields.get(each)?.text ?? "null");
    return new Part(`function${JSON.stringify(name)}(${texts.join()})`, undefined, content);
  }

  #reject(value: object): Part {
    if (!this.reading.isLenient) throw new Unsupported(value);
    this.isPartial = true;
    return new Part(`unsupported${JSON.stringify(typeName(value))}`);
  }
}

/** Returns the rest of each path that leads into the field with this name. */
export function listInside(paths: readonly string[], name: string): string[] {
  return paths.filter((each) => each.startsWith(`${name}.`)).map((each) => each.slice(name.length + 1));
}

/** Returns an object's own fields, in the order of their names. An instance's getter may start a query. */
function listFields(value: object): Variable[] {
  const isStandard = Symbol.iterator in value && typeof Reflect.get(value, "length") === "number";
  const keys = Reflect.ownKeys(value).filter((key) => !(isStandard && /^(\d+|length)$/.test(String(key))));
  const callsGetters = isPlainObject(value);
  const read = (key: string | symbol) =>
    (!callsGetters && Object.getOwnPropertyDescriptor(value, key)?.get) || Reflect.get(value, key);
  const fields = keys.map((key): Variable => [String(key), read(key)]).sort(byName);
  return types.isNativeError(value) ? fields.filter(([name]) => name !== "stack") : fields;
}

const byName = ([one]: Variable, [other]: Variable): number => (one < other ? -1 : 1);

/** Adds the hidden fields to the visible ones. A name that both have gets a "#" in its hidden form. */
function mergeFields(visible: Variable[], hidden: Variable[]): Variable[] {
  const others = hidden.filter(([name, value]) => !visible.some((each) => each[0] === name && each[1] === value));
  const rename = (name: string) => (visible.some(([each]) => each === name) ? `#${name}` : name);
  return [...visible, ...others.map(([name, value]): Variable => [rename(name), value])].sort(byName);
}

/** Returns whether an error or a collection has further fields, as the instance of a subclass can. */
function isExtended(value: object): boolean {
  if (Array.isArray(value)) return typeName(value) !== "Array" && Object.keys(value).length > value.length;
  return (types.isSet(value) || types.isMap(value) || types.isNativeError(value)) && Object.keys(value).length > 0;
}

/** Returns whether the subclass of a collection, an error or a date has added #fields. */
function hasPrivateExtension(value: object): boolean {
  const isBuiltIn = [Array.isArray, types.isSet, types.isMap, types.isNativeError, types.isDate].some((is) =>
    is(value),
  );
  return isBuiltIn && findHiddenState(Object.getPrototypeOf(value)) === "private";
}

export function toBytes(value: ArrayBufferView | ArrayBufferLike): Uint8Array {
  if (!value.byteLength) return new Uint8Array(); // It may have been transferred.
  if (!ArrayBuffer.isView(value)) return new Uint8Array(value);
  return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
}

export const digestBytes = (bytes: Uint8Array): string => createHash("sha256").update(bytes).digest("hex");

/** Reads the content of the blobs that a walk has met, for the next walk. */
export async function readBlobs(blobs: Iterable<Blob>): Promise<void> {
  for (const blob of blobs) {
    if (blobDigests.has(blob)) continue;
    const hash = createHash("sha256");
    for await (const chunk of blob.stream()) hash.update(chunk);
    blobDigests.set(blob, hash.digest("hex"));
  }
}
