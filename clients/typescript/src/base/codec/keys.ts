/** The keys and fingerprints that identify steps and effects. They equal those of the Python client. */

import { createHash, hash } from "node:crypto";
import { isDate, isMap, isSet, isUint8Array } from "node:util/types";
import { blake2b } from "@noble/hashes/blake2";
import { invalid } from "../arguments.js";
import { InvalidArgument } from "../errors.js";
import type { Run as RunMessage } from "../generated/tenure/v1/job_pb.js";
import { slashKey } from "../older-formats.js";
import { hashText, type RecentHashes } from "./hashes.js";
import { isPlainObject, typeName, writeJson } from "./json.js";

const PLAIN = /^[a-z0-9]+([._-][a-z0-9]+)*$/;
const PLAIN_MAX = 64;
const CACHED_IDS_MAX = 1_000;
const SURROGATE = /\p{Surrogate}/u;
const CANONICAL = { ascii: true, canonical: true, replace: comparable };
const WITHOUT_TEXTS = {
  ...CANONICAL,
  replace: (item: unknown) => (typeof item === "string" ? null : comparable(item)),
};

/** Returns an idempotency key for one of several effects of an occurrence. */
export function runKey(message: Pick<RunMessage, "idempotencyKey" | "slashKeys">, suffix: string): string {
  if (typeof suffix !== "string") throw invalid("key", `a key must be text, not ${typeName(suffix)}`);
  const oldKey = slashKey(message, suffix);
  if (oldKey) return oldKey;
  const key = message.idempotencyKey;
  if (suffix.length <= PLAIN_MAX && PLAIN.test(suffix)) return `${key}-${suffix}`;
  // Any other suffix is reduced to its first words, and a hash keeps the key unique.
  const characters = [...suffix];
  const start = characters.slice(0, PLAIN_MAX).join("");
  const words = start.match(/[A-Za-z0-9]+/g) ?? [];
  const bytes = SURROGATE.test(suffix) ? Buffer.concat(characters.map(encodeCharacter)) : Buffer.from(suffix);
  const unique = Buffer.from(blake2b(bytes, { dkLen: 8 }));
  return [key, ...words, unique.toString("hex")].join("-");
}

/** Encodes a character as UTF-8. A lone surrogate keeps its code, so that different texts stay different. */
function encodeCharacter(character: string): Buffer {
  if (!SURROGATE.test(character)) return Buffer.from(character);
  const code = character.charCodeAt(0);
  return Buffer.of(0xed, 0x80 | ((code >> 6) & 0x3f), 0x80 | (code & 0x3f));
}

/** Returns a hash that is equal for equal values, whatever the order of their keys. */
export function fingerprint(value: unknown, what = "input"): Buffer {
  return hashText(writeJson(value, what, CANONICAL));
}

/** Returns a fingerprint as text, for use in a key. */
export function digest(value: unknown): string {
  return fingerprint(value).toString("hex", 0, 16);
}

/** Returns the fingerprint of `value`, or throws an error that ends with `remedy`. */
export function identify(value: unknown, remedy: string, what = "input"): Buffer {
  return hashText(writeIdentity(value, remedy, what, CANONICAL));
}

/** Throws like `identify`, but neither writes nor hashes the value's texts, which is slow for a long conversation. */
export function checkIdentity(value: unknown, remedy: string, what = "input"): void {
  writeIdentity(value, remedy, what, WITHOUT_TEXTS);
}

function writeIdentity(value: unknown, remedy: string, what: string, dialect: typeof CANONICAL): string {
  try {
    return writeJson(value, what, dialect);
  } catch (cause) {
    if (!(cause instanceof InvalidArgument)) throw cause;
    throw invalid("key", `${cause.message}, or ${remedy}`);
  }
}

/** Returns the end of the key of a step. `number` tells identical calls apart. */
export function stepSuffix(
  name: string,
  identity: unknown,
  enclosingId: string,
  number: number,
  recent: RecentHashes,
): string {
  const text = writeJson([name, identity, enclosingId, number], "input", CANONICAL);
  return `step-${recent.hash(text).toString("hex", 0, 16)}`;
}

export function effectSuffix(name: string, args: unknown[], key: unknown): string {
  const isText = typeof key === "string" || typeof key === "bigint" || Number.isSafeInteger(key);
  if (isText) return `${name}/${key}`;
  return `${name}/${fingerprint(key ?? args).toString("hex", 0, 12)}`;
}

const cachedIds = new Map<string, string>();

/** Returns the short id by which an effect's record names a step or an effect that encloses it. */
export function callId(key: string): string {
  if (cachedIds.size >= CACHED_IDS_MAX) cachedIds.clear();
  const id = cachedIds.get(key) ?? shortHash(key);
  cachedIds.set(key, id);
  return id;
}

/** As `callId`, for a text that is no key, and may be too long to cache. */
export function shortHash(text: string): string {
  // Node has `hash` since 20.12. It leaves no native object for the garbage collector.
  const hex = hash ? hash("sha256", text) : createHash("sha256").update(text).digest("hex");
  return hex.slice(0, 16);
}

/** Returns a fingerprint of any arguments. A part that is not plain data counts by its type, or as `convert` says. */
export function looseFingerprint(args: unknown[], convert: (part: unknown) => unknown = typeName): string {
  const replace = (item: unknown): unknown => {
    const value = comparable(item);
    if (Array.isArray(value) || isPlainObject(value)) return value;
    const isScalar = !/^(object|function|symbol)$/.test(typeof value);
    return isScalar ? value : convert(value);
  };
  try {
    return shortHash(writeJson(args, "arguments", { canonical: true, replace }));
  } catch {
    return "";
  }
}

/** Converts the values that JSON lacks, as Python converts their counterparts. */
function comparable(value: unknown): unknown {
  const hex = (item: unknown): string => fingerprint(item).toString("hex");
  if (typeof value === "number" && !Number.isFinite(value)) return { $float: nonFiniteName(value) };
  if (typeof value !== "object") return value;
  if (isUint8Array(value)) return { $bytes: createHash("sha256").update(value).digest("hex") };
  if (isDate(value) && !Number.isNaN(value.getTime())) return formatAsPython(value);
  if (!isCollection(value)) return value;
  // This call is a check. It throws for a cycle, on which hashing the members below would recurse forever.
  writeJson(value, "input", { replace: (item) => (isCollection(item) ? [...item] : comparable(item)) });
  const members = [...value];
  if (isSet(value)) return { $set: members.map(hex).sort() };
  // A map becomes an object. A key that is not text is replaced with its hash.
  return Object.fromEntries(
    (members as [unknown, unknown][]).map(([key, item]) => [typeof key === "string" ? key : `$${hex(key)}`, item]),
  );
}

/** Writes a date as Python's `str` does: with microseconds, unless they are 0. */
function formatAsPython(date: Date): string {
  const text = date.toISOString().replace("T", " ");
  if (date.getUTCMilliseconds()) return text.replace("Z", "000+00:00");
  return text.replace(".000Z", "+00:00");
}

function isCollection(value: unknown): value is Iterable<unknown> {
  return isSet(value) || isMap(value);
}

export function nonFiniteName(value: number): string {
  if (Number.isNaN(value)) return "nan";
  return value > 0 ? "inf" : "-inf";
}
