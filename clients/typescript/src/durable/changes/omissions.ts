/**
 * The recorded changes that a replay leaves out, and which of them need a person.
 *
 * Rules
 *   * A call is held once, for all of its omissions. Accepting that excuses no other call, with one exception: a field
 *     that an accepted step has left incomplete holds no later step. A cache would otherwise ask after each call.
 *   * A change that this attempt has made to the same object is not omitted.
 *   * A call that is merged with an earlier one of this attempt is not meant to change anything.
 */

import { isMap } from "node:util/types";
import { typeName } from "../../base/codec/json.js";
import { isCollection, isExposed, readPart } from "../../base/containers.js";
import { followPath } from "./fields.js";
import type { Cause, Key, Omission } from "./patches.js";

/** The changes of code that avoid an omission. */
const REMEDIES: Record<Cause, string> = {
  hidden:
    "Keep such data, as plain values, in a public field that is not named like a secret. Keep a cache, a client or an access token outside the loop's context, or set it before the loop starts",
  argument:
    "Leave arguments and `this` unchanged: return the new data, and assign it outside the call. Keep a cache in a variable of the module",
  shared: "Create that object inside the handler, because a replay never writes into one that other runs may use",
  misfit: "Start the loop with the same context in every attempt, and let parallel tools change separate fields",
  unstored: "Keep small, plain data or a reference there",
};
// The cluster cuts a long explanation, whose end matters most.
const NAMES_MAX = 5;
const NAME_LENGTH_MAX = 60;
const WHY_LENGTH_MAX = 150;
const REMEDIES_MAX = 2;

/** An omission, as found in this attempt's objects. */
export interface Field {
  readonly omission: Omission;
  readonly name: string;
  /** The innermost object of its path that exists, and the keys that follow. */
  readonly holder: object | undefined;
  readonly rest: string;
}

export function findField(roots: readonly unknown[], omission: Omission): Field {
  const path = cutAtData(roots, omission.path);
  const route = followPath(roots, path.slice(0, Math.max(path.length - 1, 1)));
  const [root] = route;
  let rootName = "context";
  if (omission.cause === "argument") rootName = root && !isCollection(root) ? typeName(root) : "argument";
  const name = [rootName, ...path.slice(1)].join(".");
  return {
    omission,
    name: name.length > NAME_LENGTH_MAX ? `...${name.slice(-NAME_LENGTH_MAX)}` : name,
    holder: route.at(-1),
    rest: JSON.stringify(path.slice(route.length)),
  };
}

/** Ends a path at an inner map or an exposed collection. Their keys are data, and no fields of their own. */
function cutAtData(roots: readonly unknown[], path: Key[]): Key[] {
  const at = followPath(roots, path.slice(0, -1)).findIndex(
    (each, depth) => isMap(readPart(each, path[depth + 1])) || isExposed(each, path[depth + 1], []),
  );
  return at < 0 ? path : path.slice(0, at + 2);
}

export function nameFields(fields: Field[]): string {
  const names = [...new Set(fields.map((each) => each.name))];
  const more = names.length > NAMES_MAX ? ` and ${names.length - NAMES_MAX} more` : "";
  return names.slice(0, NAMES_MAX).join(", ") + more;
}

/** Returns the text that follows the name of a call. */
export function explain(fields: Field[], consequence: string, why = ""): string {
  const remedies = [...new Set(fields.map((each) => REMEDIES[each.omission.cause]))].slice(0, REMEDIES_MAX);
  const problem = `has changed ${nameFields(fields)}, which a replay does not restore`;
  return [why ? `${problem} (${why.slice(0, WHY_LENGTH_MAX)})` : problem, consequence, ...remedies].join(". ");
}

/** A set of fields, each with a label. It keeps no object alive. */
class Fields {
  readonly #labels = new WeakMap<object, Set<string>>();

  add({ holder, rest }: Field, label = ""): void {
    if (holder) this.#labels.set(holder, (this.#labels.get(holder) ?? new Set<string>()).add(rest + label));
  }

  has({ holder, rest }: Field, label = ""): boolean {
    return Boolean(holder && this.#labels.get(holder)?.has(rest + label));
  }
}

/** Where a call is made: the ids of the enclosing calls, and when the present try of the innermost has started. */
export interface Caller {
  readonly inside: string;
  readonly started: number;
}

/** One attempt's facts about omitted changes. */
export class Omissions {
  /** Each with the key of the call that has changed it. */
  readonly made = new Fields();
  readonly accepted = new Fields();
  /** Who has last got each call's result, by the call's key. */
  readonly callers = new Map<string, Caller>();

  /** Returns whether this attempt has had the call's result, other than in an earlier try of the enclosing call. */
  isMerged(key: string, caller: Caller): boolean {
    const last = this.callers.get(key);
    return last !== undefined && (last.inside !== caller.inside || last.started === caller.started);
  }
}
