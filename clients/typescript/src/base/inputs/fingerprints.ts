/**
 * Identifies a call of an idempotent function, so that a key's result answers no other work.
 *
 * The Python client has the same layout. Releases up to 0.10.0 read the parts up to the name, and took the rest for a
 * digest of the function's source and one of its object. The agent's name and the named items of the inputs follow the
 * parts, and serve only for messages.
 */

import { createHash } from "node:crypto";
import { fingerprint } from "../codec/keys.js";
import { quoted, shorten } from "../descriptions.js";
import { Callable } from "./callables.js";
import { sourceOf } from "./closures.js";
import { Inputs, identifyData, type Options } from "./inputs.js";
import { isResource } from "./marks.js";
import { digestInstance } from "./older-digests.js";

/** The bytes at which each part starts and ends. */
const PARTS = {
  payload: [0, 32],
  marker: [32, 40],
  name: [40, 48],
  magic: [48, 51],
  agent: [51, 54],
  code: [54, 57],
  definition: [57, 60],
  inputs: [60, 64],
  olderSource: [48, 56],
  olderObject: [56, 64],
} as const;
/** The cluster takes only the parts below feature level 11. */
export const PARTS_BYTES = 64;
const BYTES_MAX = 256;
const AGENT_BYTES_MAX = 64;
const ITEM_BYTES = 7;
const MARKER = Buffer.from("tenure:1").toString("hex");
const MAGIC = "f70274";
const ANY_MAGIC = /^f7027[04]$/;
/** A minifier may have chosen a shorter name. */
const NAME_LENGTH_MIN = 3;

/** A deploy can change a definition. It thus tells two functions apart only if this process has both. */
const definitions = new Set<string>();

export interface Fingerprint {
  readonly bytes: Buffer;
  readonly inputs: Inputs;
  readonly self: unknown;
}

export class Callee {
  /** Starts a message. */
  readonly label: string;
  readonly #options: Options;
  /** Missing if the function states its payload, which is then all that counts. */
  readonly #callable: Callable | undefined;
  /** The parts from the marker to the definition. */
  readonly #identity: string;
  readonly #source: string;
  /** The same function without its option `payload`, if it has that. */
  readonly unstated: Callee | undefined;

  constructor(
    fn: (...args: never) => unknown,
    private readonly agent: string,
    hasPayload: boolean,
  ) {
    const name = fn.name.replace(/^bound /, "");
    const remedy = hasPayload ? "leave it out of { payload }" : "pass { payload } to select the data to compare";
    this.label = name ? `the idempotent function ${quoted(name)}` : "an idempotent function";
    this.#options = { failure: `${this.label} was not called`, varies: [], advise: () => remedy };
    this.#source = sourceOf(fn);
    this.#callable = hasPayload ? undefined : new Callable(fn, this.#options.failure, [], () => remedy);
    this.unstated = hasPayload ? new Callee(fn, agent, false) : undefined;
    this.#identity = MARKER + zeros(8) + MAGIC + zeros(9);
    if (!this.#callable) return;
    // TypeScript's `sendMail` may share a key with Python's `send_mail`.
    const isNamed = name.length >= NAME_LENGTH_MIN;
    const nameDigest = isNamed ? fingerprint(name.replaceAll("_", "").toLowerCase()).toString("hex", 0, 8) : zeros(8);
    const code = sha256(this.#callable.source, 3);
    this.#identity = MARKER + nameDigest + MAGIC + sha256(agent, 3) + code + code;
    definitions.add(code);
    if (!isNamed) definitions.add(fingerprint(this.#source).toString("hex", 0, 8));
  }

  /** Returns the inputs of a call. Throws if one of them is unsupported. */
  read(payload: unknown, self: unknown, args: readonly unknown[]): Inputs {
    if (this.#callable) return this.#callable.read(self, args);
    return new Inputs([{ id: "payload", names: ["payload"], value: payload }], this.#options);
  }

  fingerprint(payload: unknown, self: unknown, inputs: Inputs): Fingerprint {
    const parts = Buffer.from(this.#identity + inputs.digest.slice(0, 8), "hex");
    const agent = Buffer.from(`${shorten(this.agent, AGENT_BYTES_MAX)}\0`);
    const itemsMax = Math.floor((BYTES_MAX - PARTS_BYTES - agent.length) / ITEM_BYTES) - 1;
    const items = Buffer.from(inputs.write(itemsMax), "hex");
    const bytes = Buffer.concat([fingerprint(identifyData(payload)), parts, agent, items]).subarray(0, BYTES_MAX);
    return { bytes, inputs, self };
  }

  /** Returns how the call with the stored fingerprint differs from this one, or undefined if it is the same work. */
  findDifference(stored: Buffer, { bytes, inputs, self }: Fingerprint): string | undefined {
    const [old, own] = [split(stored), split(bytes)];
    const differs = (part: keyof typeof PARTS) => isSet(old[part]) && isSet(own[part]) && old[part] !== own[part];
    const isOtherFunction = (definition: string) => this.#callable !== undefined && definitions.has(definition);
    const otherPayload = old.payload === own.payload ? undefined : "with other arguments";
    if (old.marker !== MARKER) return otherPayload;
    if (differs("name")) return "by another function";

    if (!ANY_MAGIC.test(old.magic)) {
      const ownSource = fingerprint(this.#source).toString("hex", 0, 8);
      if (old.olderSource !== ownSource && !isSet(own.name) && isOtherFunction(old.olderSource)) {
        return "by another function";
      }
      const object = this.#callable && !isResource(self) && digestInstance(self, this.#source);
      const isOtherObject = object && isSet(old.olderObject) && object !== old.olderObject;
      return otherPayload ?? (isOtherObject ? "by another object" : undefined);
    }

    const end = stored.indexOf(0, PARTS_BYTES);
    if (differs("agent") && differs("code")) {
      const other = end < 0 ? "another agent" : `the agent ${quoted(stored.toString("utf8", PARTS_BYTES, end))}`;
      return `by other code of ${other}, and this is the agent ${quoted(this.agent)}`;
    }
    if (old.magic !== MAGIC || isSet(old.code) !== isSet(own.code)) return otherPayload;
    if (differs("definition") && isOtherFunction(old.definition)) return "by another function";
    if (old.inputs === own.inputs) return undefined;
    const names = end < 0 ? [] : inputs.listOther(stored.toString("hex", end + 1));
    if (names.length) return `with another value of ${names.join(", ")}`;
    return otherPayload ?? "with another object or other captured variables";
  }
}

/** Returns whether a stored call is known to have stated its payload. */
export function isStated(stored: Buffer): boolean {
  const { marker, name, code, definition } = split(stored);
  return marker === MARKER && !isSet(name + code + definition);
}

function split(bytes: Buffer): Record<keyof typeof PARTS, string> {
  const parts = Object.entries(PARTS).map(([name, [start, end]]) => [name, bytes.toString("hex", start, end)]);
  return Object.fromEntries(parts);
}

const zeros = (bytes: number): string => "00".repeat(bytes);
const isSet = (part: string): boolean => /[^0]/.test(part);
const sha256 = (text: string, bytes: number): string =>
  createHash("sha256").update(text).digest().toString("hex", 0, bytes);
