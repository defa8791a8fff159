/** Triggers in memory, with their keys and results. */

import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { create } from "@bufbuild/protobuf";
import { readJson } from "../../base/codec/json.js";
import { InvalidArgument, NotFound, RecordMismatch } from "../../base/errors.js";
import { BudgetService } from "../../base/generated/tenure/v1/budget_pb.js";
import {
  type GetOccurrenceRequest,
  JobService,
  type Occurrence,
  OccurrenceSchema,
  OccurrenceState,
  ResultType,
  type TriggerJobOnceRequest,
} from "../../base/generated/tenure/v1/job_pb.js";
import type { CallOptions, Connection } from "../../session/connection/types.js";
import type { History } from "./history.js";

/** Runs a triggered occurrence, which ends with the fields of its outcome. Throws at once if there is no such job. */
export type Start = (
  job: string,
  payload: Uint8Array | undefined,
) => { history: History; ended: Promise<Partial<Occurrence>> };
type Entry = { occurrence: Occurrence; history: History; key?: string; payload?: Uint8Array; ended: Promise<unknown> };

/** Returns a form that ignores the spacing and the order of keys in a JSON object or array. */
function comparable(payload?: Uint8Array): unknown {
  try {
    const value = readJson(new TextDecoder("utf-8", { fatal: true }).decode(payload));
    return value && typeof value === "object" ? value : payload;
  } catch {
    return payload;
  }
}

function explain({ resultType, reason, error }: Occurrence): string {
  if (resultType !== ResultType.NOT_KEPT) return error || reason || "it has not ended";
  return `succeeded: its result was not kept (${reason.replace("result_not_kept: ", "")})`;
}

/** Ends a cancelled occurrence that no longer runs, unless it has succeeded or has an effect in doubt. */
function applyCancellation(occurrence: Occurrence, { cancellation, inDoubt }: History): void {
  const stays = [OccurrenceState.RUNNING, OccurrenceState.SUCCEEDED].includes(occurrence.state);
  if (!cancellation.signal.aborted || stays) return;
  occurrence.held = inDoubt.length > 0;
  occurrence.state = occurrence.held ? OccurrenceState.UNKNOWN : OccurrenceState.CANCELLED;
  occurrence.reason = occurrence.held ? "effect_in_doubt: cancelled" : "cancelled";
}

/** Returns a connection that answers only the calls that `fakeJobs` replaces. */
export function connectTriggers(start: Start): Connection {
  const entries: Entry[] = [];
  const byKey = (job: string, key: string) => entries.find((each) => each.occurrence.job === job && each.key === key);

  function trigger({ name: job, key, payload }: Pick<TriggerJobOnceRequest, "name" | "payload"> & { key?: string }) {
    if (key !== undefined && (!key.trim() || Buffer.byteLength(key) > 512)) {
      throw new InvalidArgument("key must have 1 to 512 bytes, not only white space", { reason: "KEY_INVALID" });
    }
    const first = key === undefined ? undefined : byKey(job, key);
    if (first && !isDeepStrictEqual(comparable(first.payload), comparable(payload))) {
      throw new RecordMismatch(`job ${job} was triggered with this key and another payload`, {
        reason: "RECORD_MISMATCH",
      });
    }
    if (first) return { occurrence: first.occurrence, repeated: true };
    const ids = { job, dueWallMs: BigInt(Date.now()), sequence: BigInt(entries.length + 1) };
    const occurrence = create(OccurrenceSchema, { ...ids, state: OccurrenceState.RUNNING });
    const { history, ended } = start(job, payload);
    entries.push({
      occurrence,
      history,
      key,
      payload,
      ended: ended.then((end) => applyCancellation(Object.assign(occurrence, end), history)),
    });
    return { occurrence };
  }

  function find({ job, key, sequence }: GetOccurrenceRequest): Entry {
    const entry = key === undefined ? entries[Number(sequence) - 1] : byKey(job, key);
    if (entry?.occurrence.job === job) return entry;
    const reason = key === undefined ? "OCCURRENCE_NOT_FOUND" : "RECORD_NOT_FOUND";
    throw new NotFound(`job ${job} has no such trigger`, { reason });
  }

  function cancel({ occurrence, history }: Entry) {
    if (occurrence.state !== OccurrenceState.FAILED) history.cancellation.abort();
    applyCancellation(occurrence, history);
    return { occurrence };
  }

  async function get(request: GetOccurrenceRequest, { signal }: CallOptions) {
    const { occurrence, history, ended } = find(request);
    const waitMs = Number(request.waitMs ?? 0);
    const timer = new AbortController();
    const stop = signal ? AbortSignal.any([signal, timer.signal]) : timer.signal;
    await Promise.race([ended, sleep(waitMs, undefined, { signal: stop })]).finally(() => timer.abort());
    const checkpoint = occurrence.state === OccurrenceState.SUCCEEDED ? new Uint8Array() : history.run.checkpoint;
    return { occurrence, checkpoint, explanation: explain(occurrence) };
  }

  const unary = async (method: unknown, request: never, options: CallOptions) => {
    if (method === BudgetService.method.listBudgets) return {}; // The client checks the sidecar's release with it.
    if (method === JobService.method.interruptRun) return cancel(find(request));
    return method === JobService.method.getOccurrence ? get(request, options) : trigger(request);
  };
  return { tenant: "default", unary } as unknown as Connection;
}
