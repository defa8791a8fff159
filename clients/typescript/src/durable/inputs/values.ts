/**
 * Reduces one input of a call to JSON data that is equal in every attempt at the same work.
 *
 * Rules
 *   * A plain argument is *exact*. Inside an instance or `this`, credentials are left out, and a large collection counts
 *     by its size and a sample.
 *   * A client counts only by its texts, such as its URL. A loop's state does not count, because a replay restores it.
 */

import { createHash } from "node:crypto";
import { isAnyArrayBuffer, isDate, isMap, isPromise, isProxy, isRegExp, isSet } from "node:util/types";
import { isPlainObject } from "../../base/codec/json.js";
import { isCredentialName, maskPairs, maskText } from "../../base/codec/secrets.js";
import { isRun, toolContexts } from "../../jobs/marks.js";
import { isClient, readPart, sizeOf } from "../changes/containers.js";

const DEPTH_MAX = 6;
/** Of one input, apart from its exact values. */
const ITEMS_MAX = 200;
const SAMPLED_MAX = 20;
const CLOCK_MARGIN_MS = 1_000;
const ISO_TIME = /^\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d[\d.:+Z-]{0,16}$/;
const BLOB_BYTES_MAX = 16_000_000;

/** The content of a blob cannot be read at once. */
const blobDigests = new WeakMap<Blob, string>();

/** One value as data. `data` is undefined if the value does not count. */
export class Reduced {
  readonly data: unknown;
  /** True if it has a time that this attempt may have read from a clock. */
  hasClock = false;
  /** True if it has an object that is no plain data, or more exactly, one that is no client either. */
  hasObject = false;
  hasOwnObject = false;
  #left = ITEMS_MAX;
  readonly #enclosing = new Set<object>();

  constructor(
    value: unknown,
    private readonly reading: Reading,
    private readonly options: { isExact: boolean; hidesClocks?: boolean },
  ) {
    this.data = this.#reduce(value, DEPTH_MAX, options.isExact);
  }

  #reduce(value: unknown, depth: number, isExact: boolean): unknown {
    if (isClock(value, this.reading.ageMs)) {
      this.hasClock = true;
      if (this.options.hidesClocks) return "$now";
    }
    if (typeof value === "string") return isExact ? value : maskText(value);
    if (typeof value === "bigint" || (typeof value === "number" && !Number.isFinite(value))) return { $: `${value}` };
    if (typeof value === "function" || typeof value === "symbol") return undefined;
    if (typeof value !== "object" || value === null) return value;
    if (isDate(value)) return value.toJSON();
    if (isRegExp(value)) return String(value);
    if (isAnyArrayBuffer(value)) return { $bytes: digestBytes(new Uint8Array(value)) };
    if (ArrayBuffer.isView(value)) return { $bytes: digestBytes(value) };
    this.hasObject ||= !isData(value);
    if (isIgnored(value, this.reading) || this.#enclosing.has(value) || (depth <= 0 && !isExact)) return undefined;
    this.#enclosing.add(value);
    const data = this.#reduceObject(value, isExact && isData(value) ? depth : depth - 1, isExact && isData(value));
    this.#enclosing.delete(value);
    return data;
  }

  #reduceObject(value: object, depth: number, isExact: boolean): unknown {
    const content = this.#readStandard(value);
    this.hasOwnObject ||= content !== undefined;
    if (content) return this.#reduce(content, depth, false);
    // A URL, a decimal and a database's ID keep their data in private fields.
    const hasJson = !isData(value) && typeof Reflect.get(value, "toJSON") === "function";
    this.hasOwnObject ||= hasJson || !(isData(value) || isClient(value));
    if (hasJson) return this.#reduce((value as Date).toJSON(), depth, false);

    const size = sizeOf(value);
    if (!isExact) this.#left -= size;
    const isSampled = !isExact && this.#left < 0;
    const most = isSampled ? SAMPLED_MAX : size;
    const reduce = (each: unknown) => this.#reduce(each, isSampled ? Math.min(depth, 1) : depth, isExact);
    let data: unknown;
    if (Array.isArray(value) || isSet(value) || isMap(value)) {
      const items = listItems(value, most);
      const reduced = (isExact ? items : maskPairs(items, isCredentialName)).map(reduce);
      // Concurrent tasks fill a set or a map in any order.
      data = Array.isArray(value) ? reduced : reduced.sort(compareAsJson);
    } else {
      data = Object.fromEntries(listFields(value, { isExact, most }).map(([name, each]) => [name, reduce(each)]));
    }
    return size > most ? { $size: size, $sample: data } : data;
  }

  /** Returns the data of a standard object that has no fields. Its tag also matches the copy in a library. */
  #readStandard(value: object): unknown[] | undefined {
    const tag = String(Reflect.get(value, Symbol.toStringTag));
    if (/^(URLSearchParams|FormData|Headers)$/.test(tag) && Symbol.iterator in value) return [...(value as FormData)];
    if (tag === "Request") return [(value as Request).method, (value as Request).url];
    if (!(value instanceof Blob)) return undefined;
    if (!blobDigests.has(value)) this.reading.unreadBlobs?.add(value);
    return [Reflect.get(value, "name"), value.size, blobDigests.get(value)];
  }
}

export async function readBlob(blob: Blob): Promise<void> {
  blobDigests.set(blob, digestBytes(new Uint8Array(await blob.slice(0, BLOB_BYTES_MAX).arrayBuffer())));
}

/** What the inputs of one call share. */
export interface Reading {
  /** The attempt's age. */
  ageMs: number;
  /** These do not count, such as the state of the enclosing loops. */
  ignored: readonly object[];
  /** Collects the blobs that need `readBlob`. */
  unreadBlobs?: Set<Blob>;
}

export type Field = [name: string, value: unknown];

/** Returns the fields of an object that count, by name. */
export function listFields(value: object, { isExact = false, isThis = false, most = Number.POSITIVE_INFINITY }) {
  const hasOnlyTexts = !isThis && isClient(value);
  const hasPrivateNames = isThis || !isPlainObject(value);
  const counts = ([name, each]: Field): boolean => {
    if (isExact) return each !== undefined;
    const isPrivate = hasPrivateNames && name.startsWith("_") && name !== "_id";
    const isSecret = typeof each !== "number" && isCredentialName(name);
    return !isPrivate && !isSecret && (!hasOnlyTexts || typeof each === "string");
  };
  // An instance's getter may start a query.
  const read = (name: string) => (isExact ? Reflect.get(value, name) : readPart(value, name));
  const names = Object.keys(value).slice(0, most).sort();
  const fields = names.map((name): Field => [name, read(name)]).filter(counts);
  return fields.map(([name, each]): Field => [name, each ?? null]);
}

/** Returns whether a value is an object whose fields are its data. */
export function hasFields(value: unknown, reading: Reading): value is object {
  if (typeof value !== "object" || value === null || isIgnored(value, reading)) return false;
  const hasOtherData = [Symbol.iterator, Symbol.toStringTag, "toJSON"].some((each) => each in value);
  return isPlainObject(value) || !(isClient(value) || hasOtherData);
}

function listItems(list: Iterable<unknown>, most: number): unknown[] {
  const items: unknown[] = [];
  for (const each of list) if (items.push(each) >= most) break;
  return items;
}

function isData(value: object): boolean {
  return Array.isArray(value) || isSet(value) || isMap(value) || isPlainObject(value);
}

function isIgnored(value: object, { ignored }: Reading): boolean {
  if (isProxy(value)) return !isData(value); // A library's proxy may answer any name with a request.
  if (isPromise(value) || value instanceof AbortSignal || isRun(value)) return true;
  return toolContexts.has(value) || ignored.includes(value);
}

/** Returns whether a value is a time of this attempt: a date, its ISO text, or the number of a clock. */
function isClock(value: unknown, ageMs: number): boolean {
  const isRecent = (ms: number, nowMs: number) => ms <= nowMs && ms >= nowMs - ageMs - CLOCK_MARGIN_MS;
  if (typeof value === "string") return ISO_TIME.test(value) && isRecent(Date.parse(value), Date.now());
  if (typeof value !== "number") return isDate(value) && isRecent(value.getTime(), Date.now());
  if (value > 1e9) return isRecent(value, Date.now()) || isRecent(value * 1_000, Date.now());
  // An amount may happen to be the age of the process, but then has fewer digits.
  return !Number.isInteger(value) && Number(value.toFixed(4)) !== value && isRecent(value, performance.now());
}

function digestBytes({ buffer, byteOffset, byteLength }: ArrayBufferView): string {
  return createHash("sha256")
    .update(new Uint8Array(buffer, byteOffset, byteLength))
    .digest("hex");
}

function compareAsJson(one: unknown, other: unknown): number {
  return JSON.stringify([one]) < JSON.stringify([other]) ? -1 : 1;
}
