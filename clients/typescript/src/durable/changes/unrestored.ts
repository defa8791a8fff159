/**
 * Finds the changes that a replay never repeats, by one comparison around a call.
 *
 * A change inside a typed array cannot be restored. A change to a *hidden* part, which is private, a client or named
 * like a secret, is *omitted*: it is not stored, because it may be an access token.
 */

import { createHash } from "node:crypto";
import { isAnyArrayBuffer } from "node:util/types";
import { typeName } from "../../base/codec/json.js";
import { type Content, isClient, isCollection, isContainer, publicParts, readContent } from "../../base/containers.js";
import { fieldOf } from "./fields.js";
import type { Key } from "./patches.js";
import { isInExposed, routeTo, Snapshot, type Visit } from "./snapshots.js";

const HIDDEN_VALUES_MAX = 5_000;
const BYTES_MAX = 32_000_000;
const WRITES_PRIVATE_FIELD =
  /this\.#[\w$]+(\.[\w$]+|\[[^\]]*\])*\s*(\.(push|pop|shift|unshift|splice|add|set|delete|clear)\(|\+\+|--|[-+*?|]{0,2}=(?!=))/;

type Bytes = ArrayBufferView | ArrayBufferLike;
type Part = [holder: Visit, key: unknown];
const writers = new WeakMap<object, boolean>();

export class Unrestored {
  readonly #hidden: Snapshot;
  readonly #arrays = new Map<Bytes, { sum: string; part: Part; isPublic: boolean }>();
  /** Where each object that `#hidden` starts with was found. */
  readonly #origins: Part[] = [];
  #bytesLeft = BYTES_MAX;
  /** True if a part cannot be compared, so it may change unnoticed. */
  #isBlind = false;

  constructor(private readonly before: Snapshot) {
    const hidden: unknown[] = [];
    for (const visit of before.visits.values()) {
      if (!visit.content) continue;
      const own = hiddenParts(visit, visit.content);
      for (const [key, part] of own) {
        if (!isContainer(part) || before.visits.has(part)) continue;
        hidden.push(part);
        this.#origins.push([visit, key]);
      }
      const { keys, values } = visit.content;
      values.forEach((part, at) => {
        if (isBytes(part)) this.#add(part, [visit, keys?.[at]], !own.has(keys?.[at]) && !isInExposed(visit));
      });
      this.#isBlind ||= writesPrivateFields(visit.container);
    }
    this.#hidden = new Snapshot([hidden], HIDDEN_VALUES_MAX);
  }

  /** Returns the public typed arrays that have changed, and the paths of the hidden parts that have. */
  compare(): { lost: Part[]; omitted: Key[][]; isBlind: boolean } {
    const arrays = [...this.#arrays].filter(([bytes, { sum }]) => sumOf(bytes) !== sum).map(([, each]) => each);
    const inner = this.#hidden.listChanged().filter((each) => !this.before.visits.has(each.container));
    const omitted = [
      ...arrays.filter((each) => !each.isPublic).map((each) => each.part),
      ...this.before.listChanged().flatMap((visit) => listChangedHidden(visit).map((key): Part => [visit, key])),
      // A path ends at the first hidden part, because the keys inside that may be secret.
      ...inner.map((each) => this.#origins[Number(routeTo(each)[1]?.key)] as Part),
    ];
    const lost = arrays.filter((each) => each.isPublic).map((each) => each.part);
    return { lost, omitted: omitted.map((each) => fieldOf(...each)), isBlind: this.#isBlind };
  }

  #add(bytes: Bytes, part: Part, isPublic: boolean): void {
    if (bytes.byteLength > this.#bytesLeft) {
      this.#isBlind ||= isPublic;
      return;
    }
    this.#bytesLeft -= bytes.byteLength;
    this.#arrays.set(bytes, { sum: sumOf(bytes), part, isPublic });
  }
}

function isBytes(value: unknown): value is Bytes {
  return typeof value === "object" && (ArrayBuffer.isView(value) || isAnyArrayBuffer(value));
}

function sumOf(bytes: Bytes): string {
  if (!bytes.byteLength) return ""; // It may have been transferred.
  const view = ArrayBuffer.isView(bytes)
    ? Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength)
    : Buffer.from(bytes);
  return createHash("sha1").update(view).digest("hex");
}

function hiddenParts({ container, parent }: Visit, content: Content): Map<unknown, unknown> {
  if (!content.keys) return new Map();
  const shown = publicParts(container, content, !parent);
  if (shown.size === content.keys.length) return new Map();
  return new Map(content.keys.flatMap((key, at) => (shown.has(key) ? [] : [[key, content.values[at]] as const])));
}

function listChangedHidden(visit: Visit): unknown[] {
  if (!visit.content) return [];
  const before = hiddenParts(visit, visit.content);
  const now = readContent(visit.container);
  const deleted = [...before].filter(([key, old]) => !isClient(old) && !now.keys?.includes(key));
  const assigned = [...hiddenParts(visit, now)].filter(([key, value]) => {
    const isPrivateClient = typeof key === "string" && key.startsWith("_") && isClient(value ?? before.get(key));
    return !isPrivateClient && !(before.has(key) && Object.is(before.get(key), value));
  });
  return [...deleted, ...assigned].map(([key]) => key);
}

/** Returns whether an object's methods change its `#private` fields, which nothing else can read. */
function writesPrivateFields(value: object): boolean {
  const prototype = Object.getPrototypeOf(value);
  if (!prototype || isCollection(value) || typeName(value) in globalThis) return false;
  if (!writers.has(prototype)) {
    const { constructor: _, ...members } = Object.getOwnPropertyDescriptors(prototype);
    const methods = Object.values(members).map((each) => each.value ?? each.set);
    const writes = methods.some((each) => typeof each === "function" && WRITES_PRIVATE_FIELD.test(String(each)));
    writers.set(prototype, writes || writesPrivateFields(prototype));
  }
  return writers.get(prototype) === true;
}
