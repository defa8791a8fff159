/** Triggers in memory, with their keys and results. */

import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { create } from "@bufbuild/protobuf";
import { readJson } from "../../base/codec/json.js";
import { InvalidArgument, NotFound, RecordMismatch } from "../../base/errors.js";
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

/** Runs a triggered occurrence, and returns the fields of its outcome. Throws at once if there is no such job. */
export type Start = (job: string, payload: Uint8Array | undefined) => Promise<Partial<Occurrence>>;
type Entry = { occurrence: Occurrence; key?: string; payload?: Uint8Array; ended: Promise<unknown> };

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
  if (resultType !== ResultType.NOT_KEPT) return error || "it has not ended";
  return `succeeded: its result was not kept (${reason.replace("result_not_kept: ", "")})`;
}

/** Returns a connection that answers only the calls of `triggerJob` and `waitForResult`. */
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
    entries.push({
      occurrence,
      key,
      payload,
      ended: start(job, payload).then((end) => Object.assign(occurrence, end)),
    });
    return { occurrence };
  }

  async function get({ job, key, sequence, waitMs }: GetOccurrenceRequest, { signal }: CallOptions) {
    const entry = key === undefined ? entries[Number(sequence) - 1] : byKey(job, key);
    if (!entry) throw new NotFound(`job ${job} has no such trigger`, { reason: "RECORD_NOT_FOUND" });
    const timer = new AbortController();
    const stop = signal ? AbortSignal.any([signal, timer.signal]) : timer.signal;
    await Promise.race([entry.ended, sleep(Number(waitMs), undefined, { signal: stop })]).finally(() => timer.abort());
    return { occurrence: entry.occurrence, explanation: explain(entry.occurrence) };
  }

  const unary = async (method: unknown, request: never, options: CallOptions) =>
    method === JobService.method.getOccurrence ? get(request, options) : trigger(request);
  return { tenant: "default", unary } as unknown as Connection;
}
