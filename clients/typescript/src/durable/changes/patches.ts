/** The stored form of what a call has changed in its loop's state. All of it is JSON. */

import { shortHash } from "../../base/codec/keys.js";

export type Key = string | number | boolean;

/** An object that the state already had is stored by its path, and a new one only once, so aliases survive. */
export type Value =
  | Key
  | null
  | ["result", text: string]
  | ["path", ...Key[]]
  | ["again", id: number]
  | ["list" | "set" | "map" | "object", id: number, parts: Value[]];

/** `old` is the mark of what the edit has replaced. "copy" replaces a collection with an edited copy. */
export type Edit = (
  | { op: "set"; key: Key; old: string; value: Value }
  | { op: "delete"; key: Key; old: string }
  | { op: "extend"; key: Key; old: string; text: string }
  | { op: "copy"; key: Key; id: number; edits: Edit[] }
  | { op: "splice"; key?: undefined; length: number; at: number; removed: number; old: string; items: Value[] }
) & {
  /** True if the old value came from another call whose changes were not stored yet. */
  overlaps?: boolean;
};

/** The changes of one slice (slices.ts). Its paths refer to the state before it. */
export interface Patch {
  slice: number;
  /** `exposed` marks a target in a private collection, of which an earlier change may have been omitted. */
  targets: { path: Key[]; edits: Edit[]; exposed?: true }[];
}

export interface Changes {
  occurrence: string;
  /** The run that made them. */
  token: number;
  patches?: Patch[];
  /** Why they are not stored. */
  lost?: string;
  /** True if the call has also made a change that is left out: a private one, or in an object that other runs share. */
  shared?: boolean;
  /** What is known to be left out. An older client may have stored none, or only an empty list. */
  omitted?: Omission[] | undefined;
  /** From an older client: the digests of the old values that an effect has replaced in its `this`. */
  switched?: Record<string, string> | undefined;
  /** The digests of the call's inputs (call-inputs.ts), and those after the call if it has changed them. */
  inputs?: string | undefined;
  after?: string | undefined;
}

export type Cause = "hidden" | "argument" | "shared" | "misfit" | "unstored";

/** A change that a replay leaves out. With the cause "argument", its path starts with the index of an argument. */
export interface Omission {
  cause: Cause;
  path: Key[];
  /** The path of the changed input, as in base/inputs/inputs.ts. */
  input?: string[];
  /** From an older client: the digest of an argument's new value. */
  digest?: string;
  /** From an older client: true for a field of an effect's `this`, which a replay has unless it is empty. */
  wasEmpty?: boolean;
  /** The edit of a shared object, to tell whether a replay already has that. */
  edit?: [target: Key[], edit: Edit];
}

/** Returns the omissions that leaving out these edits would cause. */
export function listOmissions(targets: Patch["targets"], cause: Cause): Omission[] {
  return targets.flatMap(({ path, edits }) =>
    edits.map((edit): Omission => {
      // The new keys of an inner object are data, so they all count as that object's field.
      const isData = path.length > 1 && edit.op === "set" && edit.old === markOf([undefined]);
      const field = edit.key === undefined || isData ? path : [...path, edit.key];
      return { cause, path: field, ...(cause === "shared" && { edit: [path, edit] }) };
    }),
  );
}

/** Returns a short digest of values. Objects count alike, because their contents have edits of their own. */
export function markOf(values: readonly unknown[]): string {
  const texts = values.map((each) => (Object(each) === each ? "" : `${typeof each} ${String(each)}`));
  return shortHash(JSON.stringify(texts)).slice(0, 8);
}
