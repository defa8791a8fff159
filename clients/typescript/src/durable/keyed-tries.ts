/**
 * Tells the handler's own retry of a step with a key from its next item, which may have the same key.
 *
 * Rules
 *   * A call retries a failure of this attempt only if its function, arguments and `this` are the same objects or equal
 *     data, and the handler has not changed them in between. Such calls share a *series*.
 *   * Any other call after a failure keeps its own place, and gets a *stamp*: a digest of its arguments.
 *   * It may still be a retry, with a new client. If the next attempt's first try succeeds, the next item would come to
 *     its place. So it is then *displaced*, and its result goes only to a call with its stamp.
 *   * The failed item has not come to its further steps, whose keys later items may have used. So each of those results
 *     stays *behind* its own item's counterpart of the failed call, until the attempt has reached that.
 */

import { digestArguments } from "../base/codec/instances.js";
import { callId, looseFingerprint } from "../base/codec/keys.js";
import type { Entry } from "./journal/entries.js";

/** The stamp of a call whose digest is that of the failure, and so does not show its item. It matches no call. */
const UNCLEAR = "?";

/** By a step's group and a digest: the series and the values of the first failure that no call has retried. */
export type Failures = Map<string, Map<string, { series: string; inputs: unknown[] }>>;

export class KeyedTry {
  constructor(
    private readonly failures: Failures,
    private readonly inputs: [fn: unknown, self: unknown, ...values: unknown[]],
  ) {}

  digest(): string {
    const [, self, ...values] = this.inputs;
    try {
      return callId(digestArguments(values, self));
    } catch {
      return "unreadable"; // A step with a key may take any object, and reading that must not fail it.
    }
  }

  mark(entry: Entry): void {
    entry.series = entry.stamp = "";
    const failures = this.failures.get(entry.group);
    if (!failures?.size) return;
    const digest = this.digest();
    const failure = failures.get(digest);
    if (failure && isEqual(failure.inputs, this.inputs)) {
      entry.series = failure.series;
      failures.delete(digest);
    }
    if (failures.size) entry.stamp = failures.has(digest) ? UNCLEAR : digest;
  }

  noteFailure(entry: Entry): void {
    entry.series ||= entry.label;
    const failures = this.failures.get(entry.group) ?? new Map();
    const digest = this.digest();
    if (!failures.has(digest)) failures.set(digest, { series: entry.series, inputs: this.inputs });
    this.failures.set(entry.group, failures);
  }
}

/** Compares plain data by its content. An instance counts by its identity, because it may have private fields. */
function isEqual(before: unknown[], now: unknown[]): boolean {
  const ids = new Map<unknown, number>();
  const identify = (each: unknown) => each && { $id: ids.set(each, ids.get(each) ?? ids.size).get(each) };
  const describe = (value: unknown) => looseFingerprint([value], identify) || Symbol();
  return before.length === now.length && before.every((it, at) => it === now[at] || describe(it) === describe(now[at]));
}
