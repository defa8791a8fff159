/**
 * Reads and writes the digests of releases up to 0.10.0, and of the Python client. Their results must never change.
 *
 * They cover less than walk.ts does. Outside plain arguments, they omit private fields and credentials, and have only a
 * sample of a large collection. An input with the present time has a second item without it, with "~" after its id. An
 * object has one for the number of its fields, with "#", and one for its class, with "@".
 */

import { isAnyArrayBuffer, isDate, isMap, isPromise, isProxy, isRegExp, isSet, isUint8Array } from "node:util/types";
import { digestArguments, isSubject } from "../codec/instances.js";
import { escapeAscii, isPlainObject, typeName } from "../codec/json.js";
import { callId, fingerprint, shortHash } from "../codec/keys.js";
import { isCredentialName, maskPairs, maskText } from "../codec/secrets.js";
import { isClient, isCollection, isContainer, publicParts, readContent, readPart, sizeOf } from "../containers.js";
import { isArrow, listCaptured, sourceOf, type Variable, wrappers } from "./closures.js";
import { ID_DIGITS, readItems, VALUE_DIGITS } from "./inputs.js";
import { isResource } from "./marks.js";
import { blobDigests, digestBytes, toBytes } from "./walk.js";

const INPUTS_MAX = 64;
const NAME_DEPTH_MAX = 3;
const DEPTH_MAX = 6;
const ITEMS_MAX = 200;
const SAMPLED_MAX = 20;
const BLOB_BYTES_MAX = 16_000_000;
const CLOCK_MARGIN_MS = 1_000;
const ISO_TIME = /^\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[\d.:+Z-]{0,16}$/;
const CLASS_NAME = /[A-Z][A-Za-z\d]{2,}/;
const HIDDEN_USE = /this\b(?!\??\.[#\w$])|this\.#[\w$]+\(|\bsuper\b|\[native code]/;
const COUNTED = /\+\+this\.([\w$]+)|this\.([\w$]+)\s*\+[+=]/g;
/** Matches any value. */
const WILDCARD = "-".repeat(VALUE_DIGITS);

export interface OlderReading {
  /** The attempt's age. */
  ageMs: number;
  isIgnored(value: object): boolean;
}

// ---- values

/** Returns a value as JSON data, or undefined if it does not count. `isPlain` is false with a clock or an object. */
function reduce(root: unknown, reading: OlderReading, { isExact = false, hidesClocks = false }) {
  const found = { hasClock: false, isPlain: true, hasInstance: false };
  const enclosing = new Set<object>();
  let left = ITEMS_MAX;

  function reduceValue(value: unknown, depth: number, exact: boolean): unknown {
    if (isClock(value, reading.ageMs)) {
      Object.assign(found, { hasClock: true, isPlain: false });
      if (hidesClocks) return "$now";
    }
    if (typeof value === "string") return exact ? value : maskText(value);
    if (typeof value === "bigint" || (typeof value === "number" && !Number.isFinite(value))) return { $: `${value}` };
    if (typeof value === "function" || typeof value === "symbol") return undefined;
    if (typeof value !== "object" || value === null) return value;
    if (isDate(value)) return value.toJSON();
    if (isRegExp(value)) return String(value);
    if (isAnyArrayBuffer(value) || ArrayBuffer.isView(value)) return { $bytes: digestBytes(toBytes(value)) };
    found.isPlain &&= isData(value);
    if (isIgnored(value, reading) || enclosing.has(value) || (depth <= 0 && !exact)) return undefined;
    enclosing.add(value);
    const data = exact && isData(value) ? reduceObject(value, depth, true) : reduceObject(value, depth - 1, false);
    enclosing.delete(value);
    return data;
  }

  function reduceObject(value: object, depth: number, exact: boolean): unknown {
    const content = readStandard(value);
    const hasJson = !isData(value) && typeof Reflect.get(value, "toJSON") === "function";
    found.hasInstance ||= content !== undefined || hasJson || !(isData(value) || isClient(value));
    if (content || hasJson) return reduceValue(content ?? (value as Date).toJSON(), depth, false);
    const size = sizeOf(value);
    if (!exact) left -= size;
    const isSampled = !exact && left < 0;
    const most = isSampled ? SAMPLED_MAX : size;
    const reducePart = (each: unknown) => reduceValue(each, isSampled ? Math.min(depth, 1) : depth, exact);
    let data: unknown;
    if (Array.isArray(value) || isSet(value) || isMap(value)) {
      const items = [...value].slice(0, most);
      const reduced = (exact ? items : maskPairs(items, isCredentialName)).map(reducePart);
      data = Array.isArray(value)
        ? reduced
        : reduced.sort((a, b) => (JSON.stringify([a]) < JSON.stringify([b]) ? -1 : 1));
    } else {
      const fields = listFields(value, { isExact: exact, most });
      data = Object.fromEntries(fields.map(([name, each]) => [name, reducePart(each)]));
    }
    return size > most ? { $size: size, $sample: data } : data;
  }

  return { data: reduceValue(root, DEPTH_MAX, isExact), ...found };
}

function readStandard(value: object): unknown[] | undefined {
  const tag = String(Reflect.get(value, Symbol.toStringTag));
  if (/^(URLSearchParams|FormData|Headers)$/.test(tag) && Symbol.iterator in value) return [...(value as FormData)];
  if (tag === "Request") return [(value as Request).method, (value as Request).url];
  if (!(value instanceof Blob)) return undefined;
  if (value.size > BLOB_BYTES_MAX) throw new RangeError("the older digest covers only the start of a large blob");
  return [Reflect.get(value, "name"), value.size, blobDigests.get(value)];
}

function listFields(value: object, { isExact = false, isThis = false, most = Number.POSITIVE_INFINITY }): Variable[] {
  const hasOnlyTexts = !isThis && isClient(value);
  const hasPrivateNames = isThis || !isPlainObject(value);
  const counts = ([name, each]: Variable): boolean => {
    if (isExact) return each !== undefined;
    const isPrivate = hasPrivateNames && name.startsWith("_") && name !== "_id";
    const isSecret = typeof each !== "number" && isCredentialName(name);
    return !isPrivate && !isSecret && (!hasOnlyTexts || typeof each === "string");
  };
  const read = (name: string): Variable => [name, isExact ? Reflect.get(value, name) : readPart(value, name)];
  const fields = Object.keys(value).slice(0, most).sort().map(read).filter(counts);
  return fields.map(([name, each]) => [name, each ?? null]);
}

function hasFields(value: unknown, reading: OlderReading): value is object {
  if (typeof value !== "object" || value === null || isIgnored(value, reading)) return false;
  const hasOtherData = [Symbol.iterator, Symbol.toStringTag, "toJSON"].some((each) => each in value);
  return isPlainObject(value) || !(isClient(value) || hasOtherData);
}

const isData = (value: object): boolean => Array.isArray(value) || isSet(value) || isMap(value) || isPlainObject(value);

function isIgnored(value: object, reading: OlderReading): boolean {
  if (isProxy(value)) return !isData(value);
  return isPromise(value) || value instanceof AbortSignal || reading.isIgnored(value);
}

function isClock(value: unknown, ageMs: number): boolean {
  const isRecent = (ms: number, nowMs: number) => ms <= nowMs && ms >= nowMs - ageMs - CLOCK_MARGIN_MS;
  if (typeof value === "string") return ISO_TIME.test(value) && isRecent(Date.parse(value), Date.now());
  if (typeof value !== "number") return isDate(value) && isRecent(value.getTime(), Date.now());
  if (value > 1e9) return isRecent(value, Date.now()) || isRecent(value * 1_000, Date.now());
  return !Number.isInteger(value) && Number(value.toFixed(4)) !== value && isRecent(value, performance.now());
}

// ---- steps and effects

/** How often each function was wrapped, by its name and its source. */
const counts = new Map<string, number>();

/** The function of a step or an effect. If it keeps its `this` and is wrapped only once, that object is a *service*. */
export class OlderMethod {
  readonly source: string;
  readonly #id: string;
  readonly #keepsThis: boolean;

  constructor(name: string, fn: (...args: never) => unknown) {
    const bound = /^bound (.*)/.exec(fn.name);
    this.source = bound ? `this.${bound[1]}()` : sourceOf(fn);
    this.#keepsThis = bound !== null || isArrow(fn);
    this.#id = `${name} ${this.source}`;
    counts.set(this.#id, (counts.get(this.#id) ?? 0) + 1);
  }

  get hasService(): boolean {
    return this.#keepsThis && counts.get(this.#id) === 1;
  }

  /** Returns false for a service's field that neither the function names, nor any method that it calls. */
  dependsOn(self: object, field: string): boolean {
    if (!this.hasService) return true;
    const reached = new Set([this.source]);
    // This loop also visits the sources that it adds.
    for (const source of reached) {
      const words = new Set(source.match(/[\w$]+/g));
      if (words.has(field) || HIDDEN_USE.test(source)) return true;
      words.delete("constructor");
      for (let each = self; each && each !== Object.prototype; each = Object.getPrototypeOf(each)) {
        const members = [...words].flatMap((name) => Object.values(Object.getOwnPropertyDescriptor(each, name) ?? {}));
        for (const fn of members) if (typeof fn === "function") reached.add(wrappers.get(fn) ?? sourceOf(fn));
      }
    }
    return false;
  }
}

interface Given {
  /** There are none without a key, because they then identify the call. */
  args: readonly unknown[] | undefined;
  parameters: readonly string[];
  self: object | undefined;
  method: OlderMethod;
  varies: readonly string[];
}

interface Input {
  names: string[];
  /** The first one that a record has is compared. */
  ids: string[];
  value: unknown;
  isExact: boolean;
  /** True if it differs from a record that lacks it. */
  isNeeded: boolean;
  /** The field of `this` that it belongs to. */
  field?: string | undefined;
  /** The digests of its value with and without the present time, and of its class. */
  whole?: string;
  timeless?: string;
  className?: string;
  isPlain?: boolean;
  fields?: Input[];
}

export class OlderInputs {
  readonly digests: string;
  readonly #roots: Input[];
  readonly #all: Input[];
  /** Leaves out a reference back to `this`. */
  readonly #reading: OlderReading;

  constructor(
    reading: OlderReading,
    private readonly given: Given,
  ) {
    const { args = [], self } = given;
    this.#reading = { ...reading, isIgnored: (value) => value === self || reading.isIgnored(value) };
    this.#roots = args.map((value, at) => {
      const names = this.#nameArgument(at);
      return { names, ids: names.toReversed(), value, isExact: true, isNeeded: value !== undefined };
    });
    if (self && !reading.isIgnored(self)) {
      const owner = { names: ["this"], ids: ["self"], value: self, isExact: false, isNeeded: false };
      this.#roots.push(...listFields(self, { isThis: true }).map((each) => describeField(owner, each, each[0])));
    }
    this.#all = [...this.#roots];
    // This loop also visits the fields that it appends.
    for (const input of this.#all) {
      try {
        this.#read(input, INPUTS_MAX - this.#all.length);
      } catch {
        input.whole = WILDCARD;
      }
      this.#all.push(...(input.fields ?? []));
    }
    this.digests = this.#all.flatMap(listItems).join("");
  }

  #read(input: Input, fieldsMax: number): void {
    const { value, ids, names, field, isExact } = input;
    if (field && this.#isVarying(names)) return;
    const { data, hasClock, isPlain } = reduce(value, this.#reading, input);
    if (data === undefined) return;
    input.isPlain = isPlain;
    input.whole = digestData(data);
    if (hasClock) input.timeless = digestData(reduce(value, this.#reading, { isExact, hidesClocks: true }).data);
    if (!hasFields(value, this.#reading)) return;
    const className = !isPlainObject(value) && CLASS_NAME.exec(typeName(value))?.[0];
    if (className) input.className = digestData(className);
    if (String(ids[0]).split(".").length > NAME_DEPTH_MAX || sizeOf(value) > fieldsMax) return;
    const fields = listFields(value, { isExact: isExact && isPlainObject(value) });
    input.fields = fields.map((each) => describeField(input, each));
  }

  /** Returns the items that let an argument or a field of `this` have any value, because the call has changed it. */
  excuse([root, field]: readonly string[]): string {
    return writeItem(root === "this" ? `self.${field}` : String(root), WILDCARD);
  }

  /** Returns the names of the inputs that differ from the stored items. */
  listOther(stored: string): string[] {
    if (stored === this.digests) return [];
    const items = readItems(stored);
    const has = (id: string, digest = "") => items.has(writeItem(id, digest)) || items.has(writeItem(id, WILDCARD));
    const other = this.#roots.filter((each) => this.#counts(each)).flatMap((each) => this.#compare(each, has));
    // These arguments are now left out.
    for (let at = this.given.args?.length ?? 0; this.given.args && has(String(at)); at++) {
      if (!this.#isVarying(this.#nameArgument(at))) other.push(String(this.#nameArgument(at)[0]));
    }
    return [...new Set(other)];
  }

  #compare(input: Input, has: (id: string, digest?: string) => boolean): string[] {
    const { names, ids, value, whole, timeless, className, fields } = input;
    if (!whole || whole === WILDCARD || this.#isVarying(names) || isResource(value)) return [];
    const itself = names.slice(0, 1);
    const id = ids.find((each) => has(each));
    const other = (fields ?? []).flatMap((each) => this.#compare(each, has));
    // In Python, the fields of the first argument are parameters.
    if (!id) return ids[0] === "0" && fields?.length ? other : input.isNeeded ? itself : [];
    if (has(id, WILDCARD)) return [];
    if (className && has(`${id}@`) && !has(`${id}@`, className)) return itself;
    if (!fields || !has(`${id}#`)) return has(id, whole) || (timeless && has(`${id}~`, timeless)) ? [] : itself;
    if (other.length || has(id, whole)) return other;
    // Plain data differs if it has lost a field, and an instance if it has lost all.
    const known = fields.map((each) => String(each.ids[0]));
    if (!isPlainObject(value)) return known.some((each) => has(each)) ? [] : itself;
    const prefixes = [...names.map((each) => `${each}.`), ...(id === "0" ? [""] : [])];
    for (const name of this.given.varies) {
      const inside = prefixes.filter((each) => name.startsWith(each)).map((each) => name.slice(each.length));
      known.push(...inside.filter((each) => !each.includes(".")).map((each) => `${id}.${each}`));
    }
    return has(`${id}#`, digestData([...new Set(known)].filter((each) => has(each)).length)) ? [] : itself;
  }

  /** Compares the plain arguments with `Placement.arguments`, which is all that release 0.9.0 has stored. */
  listOtherArguments(recorded: string): string[] {
    const { args, varies } = this.given;
    if (!recorded || !args) return [];
    // The last digest does not say which part of `this` has changed.
    const [old = [], present = []] = [recorded, digestArguments([...args], undefined)].map((each) =>
      each.split(".").slice(0, -1),
    );
    const inputs = args.length === 1 && isPlainObject(args[0]) ? (this.#roots[0]?.fields ?? []) : this.#roots;
    const other = inputs.slice(0, present.length).filter((each, at) => each.isPlain && old[at] !== present[at]);
    const hasVarying = (name: string) => varies.some((each) => isWithin(name, each) || isWithin(each, name));
    return other.filter(({ names }) => !names.some(hasVarying)).map(({ names }) => String(names[0]));
  }

  /** Returns the fields of `this` that an effect has changed, and that still have their old values. */
  listLacking(switched: Record<string, string>, stored: string): string[] {
    const items = readItems(stored);
    const isAsBefore = ({ ids: [id = ""], whole = WILDCARD }: Input) =>
      items.has(writeItem(id, whole)) && [id, `${id}#`].some((each) => items.has(writeItem(each, WILDCARD)));
    return Object.entries(switched).flatMap(([place, old]) => {
      const [field = "", inner] = place.split("#");
      if (inner) return this.#all.some((each) => each.field === field && isAsBefore(each)) ? field : [];
      const value = readPart(this.given.self ?? {}, field);
      const digest = isContainer(value) ? "parts" : value != null && !isClient(value) && digestValue(value);
      return (digest || "none") === old ? field : [];
    });
  }

  /** Returns whether a replay may lack a change to this field of `this`. */
  mayLose(field: string): boolean {
    const { self, method, varies } = this.given;
    const name = `this.${field}`;
    return method.hasService || isResource(self) || varies.some((it) => isWithin(name, it) || isWithin(it, name));
  }

  /** Returns the fields of `this` that have instances, which the key of an approval had besides the plain data. */
  describeInstances(): Record<string, unknown> {
    const fields = this.#roots.flatMap(({ field, isPlain, whole = WILDCARD, value }) => {
      if (!field || isPlain || whole === WILDCARD || !this.given.method.dependsOn(this.given.self ?? {}, field))
        return [];
      const { data, hasInstance } = reduce(value, this.#reading, { hidesClocks: true });
      return hasInstance ? [[field, data]] : [];
    });
    return Object.fromEntries(fields);
  }

  #counts({ field }: Input): boolean {
    const { self, method } = this.given;
    return !field || !self || (!isResource(self) && method.dependsOn(self, field));
  }

  #isVarying(names: string[]): boolean {
    return names.some((name) => this.given.varies.some((each) => isWithin(name, each)));
  }

  #nameArgument(at: number): string[] {
    return [this.given.parameters[at] ?? "", String(at)].filter(Boolean);
  }
}

function describeField(owner: Input, [name, value]: Variable, field = owner.field): Input {
  const isInData = isPlainObject(owner.value) && owner.names[0] !== "this";
  const bare = owner.ids[0] === "0" && isInData ? [name] : [];
  const names = [...bare, ...owner.names.map((each) => `${each}.${name}`)];
  const ids = [`${owner.ids[0]}.${name}`, ...bare];
  return { names, ids, value, isExact: owner.isExact && isInData, isNeeded: isInData, field };
}

function listItems({ ids, whole, timeless, fields, className }: Input): string[] {
  if (!whole) return [];
  const items = ids.map((each) => writeItem(each, whole));
  if (timeless) items.push(...ids.map((each) => writeItem(`${each}~`, timeless)));
  if (className) items.push(writeItem(`${ids[0]}@`, className));
  if (fields) items.push(writeItem(`${ids[0]}#`, digestData(fields.filter((each) => each.whole).length)));
  return items;
}

/** TypeScript's `orderId` is Python's `order_id`. */
function writeItem(id: string, digest: string): string {
  const inPython = id.replace(/(?<=[a-z\d])[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
  return callId(escapeAscii(JSON.stringify(inPython))).slice(0, ID_DIGITS) + digest;
}

const digestData = (data: unknown): string => shortHash(escapeAscii(JSON.stringify(data))).slice(0, VALUE_DIGITS);
const isWithin = (name: string, outer: string): boolean => `${name}.`.startsWith(`${outer}.`);

/** Returns the digest of a changed field's value, or "" if that is no plain data. */
export function digestValue(root: unknown): string {
  const values = [root];
  const words: string[] = [];
  // This loop also visits the parts that it appends.
  for (const value of values) {
    if (Object(value) !== value) words.push(`${typeof value} ${String(value)}`);
    else if ((isCollection(value) || isDate(value)) && values.length + sizeOf(value) <= 2_000) {
      const parts = publicParts(value, readContent(value));
      words.push(`${parts.size} parts`);
      values.push(...[...parts].flat());
    } else return "";
  }
  return shortHash(JSON.stringify(words));
}

// ---- agent loops

/** Returns the digest of what a tool has captured, or undefined if that is nothing. */
export function digestCaptured(execute: unknown, reading: OlderReading, isGlobal: (variable: Variable) => boolean) {
  try {
    const variables = listCaptured(execute, (each) => isCredentialName(each[0]) || isGlobal(each));
    const data = variables.map(([, each]) => reduce(each, reading, { hidesClocks: true }).data);
    const counted = data.filter((each) => each !== undefined);
    return counted.length ? shortHash(JSON.stringify(counted)) : undefined;
  } catch {
    return undefined;
  }
}

// ---- approvals and idempotent functions

/** Returns the public plain data of `this`, without credentials, or undefined if it has none. */
export function publicData(self: unknown, enclosing = [self]): Record<string, unknown> | undefined {
  const entries = enclosing.length > 1 || isSubject(self) ? Object.entries(self as object) : [];
  const fields = entries.filter(([name]) => isPublic(name)).map(([name, each]) => [name, asData(each, enclosing)]);
  const counted = fields.filter(([, each]) => each !== undefined);
  return counted.length ? Object.fromEntries(counted) : undefined;
}

const isPublic = (name: string): boolean => name === "_id" || !(name.startsWith("_") || isCredentialName(name));

function asData(value: unknown, enclosing: unknown[]): unknown {
  if (typeof value === "string") return maskText(value);
  if (
    typeof value === "function" ||
    typeof value === "symbol" ||
    (Object(value) === value && enclosing.includes(value))
  ) {
    return undefined;
  }
  if (typeof value !== "object" || value === null || isDate(value) || isUint8Array(value)) return value;
  const inner = [...enclosing, value];
  const items = isMap(value) ? [...value].filter(([name]) => isPublic(String(name))) : value;
  if (Array.isArray(items) || isSet(items)) return [...items].map((each) => asData(each, inner));
  const prototype = Object.getPrototypeOf(value);
  const hasNoMethods = isPlainObject(value) || (isPlainObject(prototype) && Reflect.ownKeys(prototype).length === 1);
  return hasNoMethods ? publicData(value, inner) : undefined;
}

/** Returns the digest of an idempotent function's object: its texts and integers, unless the function counts them up. */
export function digestInstance(self: unknown, source: string): string | undefined {
  const tallies = [...source.matchAll(COUNTED)].map((found) => found[1] ?? found[2]);
  const isNaming = (value: unknown) => /^(string|boolean|bigint)$/.test(typeof value) || Number.isInteger(value);
  const fields = Object.entries(publicData(self) ?? {}).filter(([name, it]) => isNaming(it) && !tallies.includes(name));
  return fields.length ? fingerprint(Object.fromEntries(fields)).toString("hex", 0, 8) : undefined;
}
