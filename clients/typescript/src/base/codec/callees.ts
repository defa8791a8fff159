/**
 * Identifies an idempotent function and its object, so that a key's result answers no other function or object.
 *
 * The fingerprint of a call is the payload's hash, a marker, and a short digest each of the function's name, of its
 * definition, and of its object. A digest that is missing on either side matches, so a bare payload hash matches any
 * function.
 */

import { isDate } from "node:util/types";
import { listClasses } from "./error-classes.js";
import { isSubject, publicData } from "./instances.js";
import { fingerprint, looseFingerprint } from "./keys.js";

const PAYLOAD_BYTES = 32;
const MARKER = Buffer.from("tenure:1");
const PART_BYTES = 8;
const MISSING = "00".repeat(PART_BYTES);
/** A minifier may have chosen a shorter name. */
const NAME_LENGTH_MIN = 3;
const CLOCK_DISTANCE_MAX_MS = 365 * 86_400_000;
const CHANGE =
  /(?:\+\+|--)this\.([\w$]+)|this\.([\w$]+)(?:\[[^\]]*\])*\s*(?:\+\+|--|(?:[-+*/]|\?\?|\|\|)?=(?!=)|\.(?:add|clear|delete|pop|push|set|shift)\()/g;
const COUNT = /\+\+this\.([\w$]+)|this\.([\w$]+)\s*\+[+=]/g;
const FIELD = /this\.([\w$]+)/g;
/** Code that the source does not show may then read any field. */
const READS_ALL = /\bthis\b(?!\.[\w$])|\bsuper\b|\[native code]/;

/** A deploy can change a definition. It thus tells two functions apart only if this process has both. */
const definitions = new Set<string>();

export class Callee {
  readonly #source: string;
  readonly #name: string;
  readonly #definition: string;
  /** By the class of `this`. */
  readonly #bookkeeping = new Map<unknown, ReturnType<typeof findBookkeeping>>();

  constructor(fn: (...args: never) => unknown) {
    const name = stableName(fn.name.replace(/^bound /, ""));
    this.#source = Function.prototype.toString.call(fn);
    // TypeScript's `sendMail` may share a key with Python's `send_mail`.
    this.#name = digestPart(name.replaceAll("_", "").toLowerCase());
    this.#definition = digestPart(name ? "" : this.#source);
    definitions.add(this.#definition);
  }

  fingerprint(payloadHash: Buffer, self: unknown): Buffer {
    const parts = this.#name + this.#definition + digestPart(isSubject(self) ? this.#digest(self) : "");
    return Buffer.concat([payloadHash, MARKER, Buffer.from(parts, "hex")]);
  }

  /** Returns a digest of an object's class and public plain data, without what differs between equal calls. */
  #digest(self: object): string {
    const isBookkeeping = this.#bookkeeping.get(self.constructor) ?? findBookkeeping(this.#source, self);
    this.#bookkeeping.set(self.constructor, isBookkeeping);
    // A lazily created client is null at first, and no plain data later.
    const fields = Object.entries(publicData(self) ?? {}).filter(
      ([name, each]) => each !== null && !isBookkeeping(name, each) && !isClockValue(name, each),
    );
    return looseFingerprint([stableName(self.constructor?.name ?? ""), Object.fromEntries(fields)]);
  }
}

/** Returns what two fingerprints disagree on, or undefined if they match. */
export function findDifference(stored: Uint8Array, wanted: Uint8Array): "payload" | "function" | "object" | undefined {
  const one = split(Buffer.from(stored));
  const other = split(Buffer.from(wanted));
  const differs = (part: keyof typeof one) => one[part] !== other[part] && ![one[part], other[part]].includes(MISSING);
  if (one.payload !== other.payload) return "payload";
  if (differs("name") || (differs("definition") && definitions.has(one.definition))) return "function";
  return differs("instance") ? "object" : undefined;
}

function split(whole: Buffer): Record<"payload" | "name" | "definition" | "instance", string> {
  const rest = whole.subarray(PAYLOAD_BYTES);
  const hasParts = rest.subarray(0, PART_BYTES).equals(MARKER);
  const part = (at: number) => (hasParts ? rest.toString("hex", at * PART_BYTES, (at + 1) * PART_BYTES) : MISSING);
  const payload = whole.toString("hex", 0, hasParts ? PAYLOAD_BYTES : undefined);
  return { payload, name: part(1), definition: part(2), instance: part(3) };
}

const digestPart = (text: string): string => (text ? fingerprint(text).toString("hex", 0, PART_BYTES) : MISSING);
const stableName = (name: string): string => (name.length >= NAME_LENGTH_MIN ? name : "");

function isClockValue(name: string, value: unknown): boolean {
  if (typeof value !== "number" || /id$/i.test(name)) return isDate(value);
  return [value, value * 1_000].some((ms) => Math.abs(ms - Date.now()) < CLOCK_DISTANCE_MAX_MS);
}

/** Returns a test for the fields that a function changes, and for the counters and logs that it ignores. */
function findBookkeeping(source: string, self: object): (name: string, value: unknown) => boolean {
  const members = listClasses(self).flatMap((each) => Object.entries(Object.getOwnPropertyDescriptors(each)));
  const methods = members.flatMap(([name, { get, value }]) =>
    typeof (get ?? value) === "function" ? [[name, String(get ?? value)] as const] : [],
  );
  const sources = new Set([source]);
  // This loop also visits the methods that it adds.
  for (const each of sources) {
    const names = listFields(each, FIELD);
    for (const [name, method] of methods) if (names.includes(name)) sources.add(method);
  }
  const reached = [...sources].join("\n");
  const changed = listFields(reached, CHANGE);
  const named = listFields(reached, FIELD);
  const counted = listFields(methods.join("\n"), COUNT);
  const mayReadAll = READS_ALL.test(reached);
  return (name, value) => {
    const isIgnored = !mayReadAll && !named.includes(name);
    return changed.includes(name) || (isIgnored && (counted.includes(name) || Array.isArray(value)));
  };
}

const listFields = (source: string, use: RegExp) => [...source.matchAll(use)].map((found) => found[1] ?? found[2]);
