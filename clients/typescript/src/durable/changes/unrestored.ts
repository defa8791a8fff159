/**
 * Finds the changes that a replay never repeats, by one comparison around a call.
 *
 * A change inside a typed array cannot be restored. A change to a *hidden* part, which is private, a client or named
 * like a secret, is *omitted*: it may be a cache or an access token, so it never causes a hold.
 */

import { createHash } from "node:crypto";
import { isAnyArrayBuffer } from "node:util/types";
import { typeName } from "../../base/codec/json.js";
import { type Content, isClient, isCollection, isContainer, publicParts, readContent } from "./containers.js";
import { isInExposed, Snapshot, type Visit } from "./snapshots.js";

const HIDDEN_VALUES_MAX = 5_000;
const BYTES_MAX = 32_000_000;
const WRITES_PRIVATE_FIELD =
  /this\.#[\w$]+(\.[\w$]+|\[[^\]]*\])*\s*(\.(push|pop|shift|unshift|splice|add|set|delete|clear)\(|\+\+|--|[-+*?|]{0,2}=(?!=))/;

type Bytes = ArrayBufferView | ArrayBufferLike;
const writers = new WeakMap<object, boolean>();

export class Unrestored {
  readonly #hidden: Snapshot;
  readonly #arrays = new Map<Bytes, { sum: string; holder: Visit | undefined }>();
  #bytesLeft = BYTES_MAX;
  /** True if a part cannot be compared, so it may change unnoticed. */
  #isBlind = false;

  constructor(private readonly before: Snapshot) {
    const hidden: unknown[] = [];
    for (const visit of before.visits.values()) {
      if (!visit.content) continue;
      const own = [...hiddenParts(visit, visit.content).values()];
      for (const part of own) if (isContainer(part) && !before.visits.has(part)) hidden.push(part);
      for (const part of visit.content.values.filter(isBytes)) {
        this.#add(part, own.includes(part) || isInExposed(visit) ? undefined : visit);
      }
      this.#isBlind ||= writesPrivateFields(visit.container);
    }
    this.#hidden = new Snapshot([hidden], HIDDEN_VALUES_MAX);
  }

  /** Returns the visits of the containers whose public typed arrays have changed, and whether a change is omitted. */
  compare(): { lost: Visit[]; hasOmitted: boolean; isBlind: boolean } {
    const holders = [...this.#arrays].filter(([bytes, { sum }]) => sumOf(bytes) !== sum).map(([, each]) => each.holder);
    const hasOmitted =
      holders.includes(undefined) ||
      this.before.listChanged().some(hasHiddenChange) ||
      this.#hidden.listChanged().some((each) => !this.before.visits.has(each.container));
    return { lost: holders.filter((each) => each !== undefined), hasOmitted, isBlind: this.#isBlind };
  }

  #add(bytes: Bytes, holder: Visit | undefined): void {
    if (bytes.byteLength > this.#bytesLeft) {
      this.#isBlind ||= holder !== undefined;
      return;
    }
    this.#bytesLeft -= bytes.byteLength;
    this.#arrays.set(bytes, { sum: sumOf(bytes), holder });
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

function hasHiddenChange(visit: Visit): boolean {
  if (!visit.content) return false;
  const before = hiddenParts(visit, visit.content);
  const now = readContent(visit.container);
  if ([...before].some(([key, old]) => !isClient(old) && !now.keys?.includes(key))) return true;
  return [...hiddenParts(visit, now)].some(([key, value]) => {
    const isPrivateClient = typeof key === "string" && key.startsWith("_") && isClient(value ?? before.get(key));
    return !isPrivateClient && !(before.has(key) && Object.is(before.get(key), value));
  });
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
