/** Steps in a cluster that lacks the feature "steps". It keeps their results as idempotency records. */

import { NotFound } from "../base/errors.js";
import { BeginOutcome, RecordState } from "../base/generated/tenure/v1/dedup_pb.js";
import type { RunContext } from "../jobs/context.js";
import { persistInRun } from "../jobs/context.js";

export async function loadFromRecord({ session }: RunContext, key: string): Promise<{ result?: Uint8Array }> {
  try {
    const { record } = await session.call("getRecord", { key });
    return record?.state === RecordState.COMPLETED && !record.error ? { result: record.result } : {};
  } catch (error) {
    if (error instanceof NotFound) return {};
    throw error;
  }
}

export async function saveAsRecord(context: RunContext, key: string, result: Uint8Array): Promise<void> {
  const { outcome, record } = await persistInRun(context, () => context.session.call("beginRecord", { key }));
  const complete = () => context.session.call("completeRecord", { key, attempt: record?.attempt, result });
  if (outcome === BeginOutcome.NEW) await context.track(persistInRun(context, complete));
}
