/**
 * Identifies an idempotent function and its object, so that a key's result answers no other function or object.
 *
 * The fingerprint of a call is the payload's hash, a marker, and a short digest each of the function's name, of its
 * definition, and of its object. A digest that is missing on either side matches, so a bare payload hash matches any
 * function.
 */

import { publicData } from "./instances.js";
import { fingerprint } from "./keys.js";

const PAYLOAD_BYTES = 32;
const MARKER = Buffer.from("tenure:1");
const PART_BYTES = 8;
const MISSING = "00".repeat(PART_BYTES);
/** A minifier may have chosen a shorter name. */
const NAME_LENGTH_MIN = 3;
const COUNTED = /\+\+this\.([\w$]+)|this\.([\w$]+)\s*\+[+=]/g;

/** A deploy can change a definition. It thus tells two functions apart only if this process has both. */
const definitions = new Set<string>();

export class Callee {
  readonly #name: string;
  readonly #definition: string;
  /** The fields that the function counts up. They differ as soon as it has run. */
  readonly #tallies: unknown[];

  constructor(fn: (...args: never) => unknown) {
    const source = Function.prototype.toString.call(fn);
    const name = fn.name.replace(/^bound /, "");
    const isNamed = name.length >= NAME_LENGTH_MIN;
    // TypeScript's `sendMail` may share a key with Python's `send_mail`.
    this.#name = isNamed ? digestPart(name.replaceAll("_", "").toLowerCase()) : MISSING;
    this.#definition = isNamed ? MISSING : digestPart(source);
    this.#tallies = [...source.matchAll(COUNTED)].map((found) => found[1] ?? found[2]);
    definitions.add(this.#definition);
  }

  fingerprint(payloadHash: Buffer, self: unknown): Buffer {
    const fields = Object.entries(publicData(self) ?? {}).filter(
      ([name, each]) => isNaming(each) && !this.#tallies.includes(name),
    );
    const instance = fields.length ? digestPart(Object.fromEntries(fields)) : MISSING;
    return Buffer.concat([payloadHash, MARKER, Buffer.from(this.#name + this.#definition + instance, "hex")]);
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

const digestPart = (value: unknown): string => fingerprint(value).toString("hex", 0, PART_BYTES);
const isNaming = (value: unknown): boolean => /^(string|boolean|bigint)$/.test(typeof value) || Number.isInteger(value);
