/**
 * Stores a caught error with its class and its data, and rebuilds it without calling its constructor.
 *
 * Credentials, requests and sockets are left out. A method or a body that cannot be stored comes back as a stub that
 * reports its use, so a handler never takes another branch because of it in silence.
 */

import { EventEmitter } from "node:events";
import { setTimeout as delay } from "node:timers/promises";
import { isDate, isMap, isNativeError, isSet, isUint8Array } from "node:util/types";
import { Metadata } from "@grpc/grpc-js";
import { get } from "../properties.js";
import { describeClass, findClasses, type Lineage, listClasses } from "./error-classes.js";
import { isPlainObject } from "./json.js";
import { isResponse } from "./results.js";
import { isCredentialName, MASK, maskError, maskPairs } from "./secrets.js";

const PREFIX = "js:1:";
const LENGTH_MAX = 200_000;
const VALUES_MAX = 20_000;
const BODY_MS = 1_000;
/** The AI SDK keeps the whole prompt in `requestBodyValues`. */
const LEFT_OUT = /^(stack|constructor|requestBodyValues|toJSON|toString|valueOf|then)$/;
/** Marks the name of a registered symbol. The AI SDK and undici recognize their errors by those. */
const SYMBOL = "@@";

type Field = [name: string, value: Stored, isHidden?: true];
type Stored =
  | string
  | number
  | boolean
  | null
  | ["undefined" | "function"]
  | ["number" | "bigint" | "date" | "bytes" | "url", string]
  | ["list" | "set" | "map" | "headers" | "axiosHeaders" | "metadata", Stored[]]
  | ["object", Field[]]
  | ["error", Field[], Lineage]
  | ["response", Field[], string | null];

export interface Rebuilt {
  error: unknown;
  /** False if it contains a stub. */
  isComplete: boolean;
}

/** Returns the stored form of a thrown value, or "" if it has none. */
export async function encodeError(error: unknown): Promise<string> {
  try {
    // The encoder is synchronous, so a response's body is read beforehand.
    const response = isResponse(error) ? error : get(error, "response");
    const bodies = new Map<Response, string | null>();
    if (isResponse(response)) bodies.set(response, await readBody(response));
    const text = JSON.stringify(new Encoder(bodies).encode(error));
    return text.length <= LENGTH_MAX ? PREFIX + text : "";
  } catch {
    return "";
  }
}

/** Returns undefined if the error cannot be rebuilt. A stub throws what `onStub` returns. */
export function decodeError(text: string, attempt: object, onStub: (part: string) => Error): Rebuilt | undefined {
  if (!text.startsWith(PREFIX)) return undefined;
  try {
    const decoder = new Decoder(attempt, onStub);
    const error = decoder.decode(JSON.parse(text.slice(PREFIX.length)), "");
    return { error, isComplete: !decoder.hasStub };
  } catch {
    return undefined;
  }
}

/** Reads a copy of a body. Returns null if it is large, slow or locked, and "" if nothing is left to read. */
async function readBody(response: Response): Promise<string | null> {
  const canCopy = !response.bodyUsed && !response.body?.locked;
  const reader = canCopy ? response.clone().body?.getReader?.() : undefined;
  if (!reader) {
    const hasUnreadBody = response.body && !response.bodyUsed;
    return hasUnreadBody ? null : "";
  }
  const timeout = delay(BODY_MS, undefined, { ref: false });
  let body = Buffer.alloc(0);
  while (body.length < LENGTH_MAX / 2) {
    const chunk = await Promise.race([reader.read().catch(() => {}), timeout]);
    if (!chunk) break; // The read has failed or timed out.
    if (chunk.done) return maskError(body.toString());
    body = Buffer.concat([body, chunk.value]);
  }
  reader.cancel().catch(() => {});
  return null;
}

class Encoder {
  /** The objects that enclose the present value. A reference to one of them is a cycle. */
  readonly #enclosing = new Set<object>();
  #count = 0;

  constructor(private readonly bodies: Map<Response, string | null>) {}

  encode(value: unknown): Stored {
    this.#count += 1;
    if (this.#count > VALUES_MAX) throw new RangeError("the error has too many values");
    if (typeof value === "string") return maskError(value);
    if (typeof value === "number") return Number.isFinite(value) ? value : ["number", String(value)];
    if (typeof value === "boolean" || value === null) return value;
    if (typeof value === "bigint") return ["bigint", String(value)];
    if (typeof value === "function") return ["function"];
    if (typeof value === "symbol") throw new TypeError("a symbol cannot be rebuilt");
    if (typeof value !== "object" || this.#enclosing.has(value)) return ["undefined"];
    this.#enclosing.add(value);
    const stored = this.#encodeObject(value);
    this.#enclosing.delete(value);
    return stored;
  }

  /** Encodes an object by its type. Of a request or a socket, only a few harmless fields are kept. */
  #encodeObject(value: object): Stored {
    const items = (all: unknown) => [...(all as Iterable<unknown>)].map((each) => this.encode(each));
    // The class's name, which recognizes the types of other libraries without importing them.
    const kind = isPlainObject(value) ? "" : (Reflect.get(value, Symbol.toStringTag) ?? value.constructor?.name);
    if (value instanceof Error || isNativeError(value))
      return ["error", this.#encodeFields(value), describeClass(value)];
    if (Array.isArray(value)) return ["list", items(maskPairs(value, isCredentialName))];
    if (isDate(value)) return ["date", String(value.getTime())];
    if (isUint8Array(value)) return ["bytes", maskError(Buffer.from(value).toString("latin1"))];
    if (isSet(value)) return ["set", items(value)];
    if (isMap(value)) return ["map", items(value)];
    if (value instanceof URL) return ["url", maskError(value.href)];
    if (kind === "Headers") return ["headers", items(value)];
    if (kind === "AxiosHeaders") return ["axiosHeaders", items(value)];
    if (kind === "Metadata" && "getMap" in value)
      return ["metadata", items(Object.entries((value as Metadata).getMap()))];
    if (isResponse(value)) {
      const { status, statusText, headers, url } = value;
      return ["response", this.#encodeFields({ status, statusText, headers, url }), this.bodies.get(value) ?? null];
    }
    // Only the configuration of an axios request has `transformRequest`.
    if (value instanceof EventEmitter || kind === "Request" || "transformRequest" in value) {
      const { method, url, statusCode, body, headers } = value as Record<string, unknown>;
      // Only a response has a status. The headers and the body of a request may hold credentials.
      return ["object", this.#encodeFields(statusCode ? { statusCode, body, headers } : { method, url })];
    }
    const isThrownValue = this.#enclosing.size === 1;
    // Only classes that extend Error can be found again.
    // For any other, the handler's `instanceof` would fail in a replay.
    if (kind && isThrownValue) throw new TypeError("the class does not extend Error");
    return ["object", this.#encodeFields(value)];
  }

  /** Encodes an object's properties, and the members that rebuilding would lose, with credentials masked. */
  #encodeFields(value: object): Field[] {
    const fields: Field[] = [];
    for (const key of new Set([...Reflect.ownKeys(value), ...listLostMembers(value)])) {
      const name = storedName(key);
      if (name === undefined || LEFT_OUT.test(name)) continue;
      const item: unknown = Reflect.get(value, key);
      const canHoldSecret = item && (typeof item === "string" || typeof item === "object");
      const isSecret = isCredentialName(name) && canHoldSecret;
      const stored = isSecret ? MASK : this.encode(item);
      const isHidden = !Object.prototype.propertyIsEnumerable.call(value, key);
      fields.push(isHidden ? [name, stored, true] : [name, stored]);
    }
    return fields;
  }
}

/** Returns undefined for a symbol that is not registered, because no other process can name it. */
function storedName(key: string | symbol): string | undefined {
  if (typeof key === "string") return key;
  const registered = Symbol.keyFor(key);
  return registered === undefined ? undefined : SYMBOL + registered;
}

/** Returns the getters and methods that a rebuilt value lacks. An error keeps its class, but no private fields. */
function listLostMembers(value: object): string[] {
  const keepsClass = value instanceof Error || isNativeError(value);
  const members = listClasses(value).flatMap((each) => Object.entries(Object.getOwnPropertyDescriptors(each)));
  // Matches `this.#name`, and the helpers to which compilers translate that.
  const readsPrivateField = (method: unknown) => /\.#|[pP]rivate(Field)?Get/.test(String(method));
  const isLost = (method: unknown): boolean => {
    if (typeof method !== "function") return false;
    return keepsClass ? readsPrivateField(method) : true;
  };
  return members.filter(([, member]) => member.get || isLost(member.value)).map(([name]) => name);
}

class Decoder {
  hasStub = false;

  constructor(
    private readonly attempt: object,
    private readonly onStub: (part: string) => Error,
  ) {}

  /** `name` is that of the enclosing field, or "" for the thrown value. */
  decode(stored: Stored, name: string): unknown {
    if (!Array.isArray(stored)) return stored;
    const items = (all: Stored[]) => all.map((each) => this.decode(each, name)) as [string, string][];
    switch (stored[0]) {
      case "undefined":
        return undefined;
      case "function":
        return this.#stub(`${name}()`);
      case "number":
        return Number(stored[1]);
      case "bigint":
        return BigInt(stored[1]);
      case "date":
        return new Date(Number(stored[1]));
      case "bytes":
        return Buffer.from(stored[1], "latin1");
      case "url":
        return new URL(stored[1]);
      case "list":
        return items(stored[1]);
      case "set":
        return new Set(items(stored[1]));
      case "map":
        return new Map(items(stored[1]));
      case "headers":
        return new Headers(items(stored[1]));
      case "axiosHeaders":
        return toAxiosHeaders(items(stored[1]));
      case "metadata":
        return toMetadata(items(stored[1]));
      case "object":
        return this.#assign({}, stored[1]);
      case "error":
        return this.#decodeError(stored[1], stored[2], { isNested: name !== "" });
      case "response":
        return this.#decodeResponse(this.#assign({}, stored[1]), stored[2]);
    }
  }

  /** Rebuilds an error as an instance of its class. A nested one whose class is not loaded gets a base class. */
  #decodeError(fields: Field[], lineage: Lineage, { isNested }: { isNested: boolean }): Error {
    const [prototype, ...copies] = findClasses(lineage, this.attempt);
    // A cause's class may not be loaded yet, as with those inside `fetch`. Its base class is next in the lineage.
    if (!prototype && isNested && lineage.length > 1) return this.#decodeError(fields, lineage.slice(1), { isNested });
    // An error that its library recognizes by a symbol works with any copy of its class.
    const hasBrand = fields.some(([name]) => name.startsWith(SYMBOL));
    const isAmbiguous = copies.length > 0 && !hasBrand;
    if (!prototype || isAmbiguous) throw new TypeError("the class is missing or ambiguous");
    const blank = prototype === DOMException.prototype ? new DOMException() : new Error();
    const error: Error = this.#assign(Object.setPrototypeOf(blank, prototype), fields);
    error.stack = `${error.name}: ${error.message}\n    at an earlier attempt`;
    return error;
  }

  /** Rebuilds a response. If its body was not stored, reading it calls a stub. */
  #decodeResponse(init: ResponseInit & { url?: string }, text: string | null): Response {
    // With no buffer, the stream calls the stub only when the handler reads it.
    const body = text ?? new ReadableStream({ pull: this.#stub("the response's body") }, { highWaterMark: 0 });
    return Object.defineProperty(new Response(body || null, init), "url", { value: init.url });
  }

  #assign<T extends object>(target: T, fields: Field[]): T {
    for (const [name, stored, isHidden] of fields) {
      const key = name.startsWith(SYMBOL) ? Symbol.for(name.slice(SYMBOL.length)) : name;
      const value = this.decode(stored, name);
      Object.defineProperty(target, key, { value, enumerable: !isHidden, writable: true, configurable: true });
    }
    return target;
  }

  #stub(part: string): () => never {
    this.hasStub = true;
    return () => {
      throw this.onStub(part);
    };
  }
}

function toAxiosHeaders(pairs: [string, string][]): object {
  const find = (name: string) => pairs.find(([each]) => each.toLowerCase() === name.toLowerCase())?.[1];
  const methods = { get: { value: find }, has: { value: (name: string) => find(name) !== undefined } };
  return Object.defineProperties(Object.fromEntries(pairs), methods);
}

function toMetadata(pairs: [string, string][]): Metadata {
  const metadata = new Metadata();
  for (const [name, value] of pairs) metadata.add(name, name.endsWith("-bin") ? Buffer.from(value) : value);
  return metadata;
}
