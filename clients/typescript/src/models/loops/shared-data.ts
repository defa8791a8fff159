/**
 * Keeps the identity of a sub-agent's loop free from what other tools do to the context that it shares with them.
 *
 * Parallel tools change that context at other moments in a replay. It therefore counts with the values that it had
 * before the first tool. Only the fields that the sub-agent's own callers have changed count with their present values.
 */

import type { FirstValues } from "../../durable/changes/restorer.js";
import { JournaledCall } from "../../durable/journaled-calls.js";
import type { Scope } from "../../durable/state.js";
import { DEPTH_MAX, plainValues } from "./identity.js";

/** A sub-agent gets a context directly, or one level down, as in `toolsContext: { refund: context }`. */
const CONTEXT_DEPTHS = [DEPTH_MAX, DEPTH_MAX - 1];

/** Remembers the plain values of a context when the first tool gets it. */
export function noteFirstValues(firstValues: FirstValues, context: object): void {
  if (firstValues.has(context)) return;
  const byDepth = new Map<number, unknown>();
  firstValues.set(context, byDepth);
  try {
    for (const depth of CONTEXT_DEPTHS) byDepth.set(depth, plainValues(context, depth));
  } catch {} // A getter that throws must not fail a tool, which may never start a sub-agent.
}

/** Returns the plain values by which `data` identifies a loop that starts in `scope`. */
export function identifyData({ loop, journaled }: Scope, data: unknown): unknown {
  const caller = journaled instanceof JournaledCall ? journaled.changes : undefined;
  if (!loop || !caller) return plainValues(data);
  return plainValues(data, DEPTH_MAX, (part, depth, present) => {
    const first = loop.firstValues.get(part);
    if (!loop.roots.includes(part) || !first?.has(depth)) return present;
    const changed = caller.listChangedFields(part);
    return changed ? mergeChanged(first.get(depth), present, changed) : present;
  });
}

/** Returns the present values of the changed fields, and the first values of all others. */
function mergeChanged(first: unknown, present: unknown, changed: Set<string>): object | undefined {
  const kept = Object.entries(first ?? {}).filter(([name]) => !changed.has(name));
  const own = Object.entries(present ?? {}).filter(([name]) => changed.has(name));
  const fields = [...kept, ...own];
  return fields.length ? Object.fromEntries(fields) : undefined; // as `plainValues` does
}
