/**
 * Ends an occurrence whose attempts would all fail for a result that exceeds the size limit.
 *
 * The size alone proves nothing. A step runs again, and may then repeat its last answer. A handler may catch an effect's
 * `ResultNotKept`, or skip that effect after a checkpoint. So a failure is final only if a replay has ended with that
 * error, the next one must reach the same effect, and this one has done nothing that could lead it elsewhere.
 */

import { ResultNotKept } from "../base/errors.js";
import { RecordState } from "../base/generated/tenure/v1/dedup_pb.js";
import { NotNow, Permanent, Retry } from "../base/outcomes.js";
import { STORE_ELSEWHERE } from "../base/remedies.js";
import { unwrap } from "../jobs/failures.js";
import { listSkipped } from "./decisions.js";
import { explainUnreachable } from "./explanations.js";
import { type Named, show } from "./facts.js";
import { holdTry } from "./holds.js";
import type { RunState } from "./state.js";

/** Only a record's text tells the size limit from a full store. These are the released wordings of both clients. */
const SIZE = /cannot be stored: it has (\d+) bytes, (?:more than|and the limit is) (\d+)/;

/** Returns the error of a replayed effect. If its result was oversized, adds the effect's name and the remedy. */
export function explainNotKept(error: ResultNotKept, call: Named): ResultNotKept {
  const [, size, limit] = SIZE.exec(error.message) ?? [];
  if (!size) return error;
  const message =
    `the effect ${show(call)} was done, but a replay lacks its result: it has ${size} bytes, and the limit is ` +
    `${limit}. ${STORE_ELSEWHERE}. The effect is not repeated, so a retry cannot restore that result`;
  return new ResultNotKept(message, { reason: error.reason, facts: { ...error.facts, size } });
}

/** If the handler's error is final, puts the tries that no replay can reach in doubt, and returns the error to report. */
export async function giveUp(state: RunState, error: unknown): Promise<unknown> {
  const thrown = unwrap(error, state.context.providers);
  if (thrown.some((each) => [Retry, NotNow, Permanent].some((chosen) => each instanceof chosen))) return undefined;
  // An agent loop's stop rules out a success, even if a stream has hidden it and the handler has failed otherwise.
  const rejection = state.findRejection();
  const members = rejection ? [rejection.error] : thrown;
  if (!members.every((each) => isUnavoidable(state, each)) || mayEndOtherwise(state, members)) return undefined;
  try {
    for (const record of listSkipped(state.facts)) {
      if (record.state === RecordState.RETRYABLE) await holdTry(state.context, record, explainUnreachable(record));
    }
  } catch {
    return undefined;
  }
  return members[0];
}

function isUnavoidable({ facts }: RunState, error: unknown): boolean {
  if (!(error instanceof ResultNotKept) || !error.facts.size) return false;
  // A work list may lose an item whose effect belongs to another occurrence.
  return facts.effects.has(error.facts.key ?? "");
}

function mayEndOtherwise({ context, facts, replay }: RunState, members: unknown[]): boolean {
  if (replay.hasTriedEffect || context.hasNewCheckpoint) return true;
  if ([...facts.effects.values()].some((each) => each.state === RecordState.IN_PROGRESS)) return true;
  // Another call has failed, and may be the handler's way to get the result after all.
  const others = [...replay.thrown].flatMap(([error, entries]) => (members.includes(error) ? [] : entries));
  return others.some((each) => each.outcome === "error" && !replay.replayedErrors.has(each));
}
