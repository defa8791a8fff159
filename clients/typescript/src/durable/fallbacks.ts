/**
 * Finds the replayed errors that a fallback has replaced, for the rule Final fallback of journal/releases.ts.
 *
 * Rules
 *   * A `catch` block that has made an effect has replaced the failed call.
 *   * So has a block whose step has returned a value, like a second model's answer, unless the call is an item of a
 *     batch. That step may only describe the error, and the batch must recover.
 *   * A call is such an item if the handler throws a caught error later, makes other effects from its line, or
 *     skips the call that follows the same step's successes. If all effects have keys, so is a step that follows itself.
 *   * The handler's own retries of a call share its fallback.
 *   * Without readable source, the call after an error counts as its fallback if its line is called only after errors.
 */

import { callId } from "../base/codec/keys.js";
import type { Site } from "../base/stacks.js";
import { enclosingIds, type Facts, mayHaveHappened, type Named } from "./facts.js";
import { type Entry, hasFailed, lineOf } from "./journal/entries.js";
import { hasNestedTry, isCut, listBlocks } from "./journal/handling.js";

/** A call of an attempt that has errors to replay. */
export interface Seen extends Named {
  site: Site | undefined;
  hasValue: boolean;
}

type Calls = ReadonlyMap<Entry, Seen>;
/** For each call, the failed calls in whose `catch` blocks it was made. */
type Handled = Map<Entry, Entry[]>;

/** Returns the groups of the calls that a fallback has replaced. */
export function findReplaced(facts: Facts, calls: Calls, given: { hasRaisedLater: boolean }): Set<string> {
  const records = [...facts.effects.values()];
  const listIds = (some: typeof records) => new Set(some.flatMap((each) => [callId(each.key), ...enclosingIds(each)]));
  const happened = listIds(records.filter(mayHaveHappened));
  const handled = findHandled(calls);
  const hasKeys = [...facts.listPossible()].every((each) => each.placement?.keyDefinition);
  const items = listItems(calls, handled, listIds(records), hasKeys);
  const groups = new Set<string>();
  for (const [entry, errors] of handled) {
    const mayReplace = calls.get(entry)?.hasValue && !given.hasRaisedLater;
    for (const each of errors) if (happened.has(entry.call) || (mayReplace && !items.has(each))) groups.add(each.group);
  }
  return groups;
}

/** Follows each error from call to call, for as long as those are in blocks that the failed call was not in. */
function findHandled(calls: Calls): Handled {
  const entries = [...calls.keys()].sort((one, other) => one.started - other.started);
  const failed = new Set(entries.filter(hasFailed).map((each) => each.label));
  const usualLines = new Set(entries.filter((each) => !failed.has(each.after)).map(lineOf));
  const blocksOf = (each: Entry) =>
    listBlocks(calls.get(each)?.site) ?? (usualLines.has(lineOf(each)) ? [] : [`catch ${lineOf(each)}`]);
  // An *open* error has the blocks around its call. `pending` has those after each call, by that call's label.
  type Open = { error: Entry; around: string[] };
  const pending = new Map<string, Open[]>();
  const all: Open[] = [];
  const handled: Handled = new Map();
  for (const [at, entry] of entries.entries()) {
    const before = new Set(pending.get(entry.after));
    const isLate = entry.late_ms > 0 && all.length > 0;
    if (!before.size && !isLate && !hasFailed(entry)) continue;
    const blocks = blocksOf(entry);
    if (isLate) {
      // A plain `await` can hide the predecessor. It may be the previous call, or any that failed in this block's `try`.
      const tries = blocks.filter((each) => each.startsWith("catch")).map((each) => each.replace("catch", "try"));
      const inTry = tries.flatMap((name) => all.filter(({ around }) => around.includes(name)));
      for (const each of [...(pending.get(entries[at - 1]?.label ?? "") ?? []), ...inTry]) before.add(each);
    }
    // A cut stack has too low depths, so an inner `catch` can have the name of an outer one.
    const isNew = (block: string, around: string[]) =>
      !around.includes(block) || (hasNestedTry(around, block) && isCut(calls.get(entry)?.site));
    const within = (kind: RegExp) =>
      [...before].filter(({ around }) => blocks.some((each) => kind.test(each) && isNew(each, around)));
    const errors = within(/^catch/).map((each) => each.error);
    if (errors.length) handled.set(entry, errors);
    const own = hasFailed(entry) ? [{ error: entry, around: blocks }] : [];
    all.push(...own);
    pending.set(entry.label, [...within(/^(catch|finally)/), ...own]);
  }
  return handled;
}

/** Returns the failed calls that look like items of a batch. */
function listItems(calls: Calls, handled: Handled, effects: Set<string>, hasKeys: boolean): Set<Entry> {
  const following = new Map([...calls.keys()].map((each) => [each.after, each]));
  const findNextLine = (entry: Entry): string | undefined => {
    let later = following.get(entry.label);
    while (later && handled.get(later)?.includes(entry)) later = following.get(later.label);
    return later && lineOf(later);
  };
  // `groups` is by line, and `nextLines` by the function's name.
  const groups = new Map<unknown, Set<unknown>>();
  const nextLines = new Map<string, Set<unknown>>();
  for (const [entry, { name }] of calls) {
    if (handled.has(entry)) continue;
    groups.set(lineOf(entry), (groups.get(lineOf(entry)) ?? new Set()).add(entry.group));
    if (entry.outcome === "result") nextLines.set(name, (nextLines.get(name) ?? new Set()).add(findNextLine(entry)));
  }
  const isItem = (entry: Entry, name: string) => {
    if (effects.has(entry.call)) return (groups.get(lineOf(entry))?.size ?? 0) > 1;
    const usual = nextLines.get(name);
    // The handler only collects results. If they change an effect, its key holds that in time.
    if (usual?.has(lineOf(entry)) || (hasKeys && lineOf(entry) === findNextLine(entry))) return hasKeys;
    return usual !== undefined && !usual.has(findNextLine(entry));
  };
  return new Set([...calls].filter(([entry, { name }]) => hasFailed(entry) && isItem(entry, name)).map(([it]) => it));
}
