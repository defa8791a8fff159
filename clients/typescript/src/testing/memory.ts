/** A cluster in memory that knows one occurrence, and gives each of its attempts a connection of its own. */

import { setImmediate as turn } from "node:timers/promises";
import { create } from "@bufbuild/protobuf";
import { now } from "../clock.js";
import type { Connection, OperationName, Session, SessionEvent } from "../connection/types.js";
import { InvalidArgument, SessionLost } from "../errors.js";
import {
  BeginOutcome,
  type BeginRecordRequest,
  DedupService,
  OwnerLossPolicy,
  type Record as RecordMessage,
  RecordSchema,
  RecordState,
} from "../generated/tenure/v1/dedup_pb.js";
import type { Run as RunMessage } from "../generated/tenure/v1/job_pb.js";
import { LimitService } from "../generated/tenure/v1/limit_pb.js";
import {
  type Operation,
  OperationResultSchema,
  OperationSchema,
  RunAssignedSchema,
} from "../generated/tenure/v1/session_pb.js";

type Body = Operation["body"];
/** The report that ends an attempt, or its crash. */
export type End = Extract<Body, { case: "completeRun" | "failRun" }> | { case: "crash" };

export interface Crashes {
  /** Crashes once this many steps, effects and checkpoints are stored. */
  crashAfter?: number;
  /** Crashes when the function of the nth step has returned, before its result is stored. */
  crashInStep?: number;
  /** Crashes when the nth effect has happened, before it is recorded. */
  crashInEffect?: number;
}

const OUTCOMES: Partial<Record<RecordState, BeginOutcome>> = {
  [RecordState.IN_PROGRESS]: BeginOutcome.IN_PROGRESS,
  [RecordState.COMPLETED]: BeginOutcome.COMPLETED,
  [RecordState.FAILED]: BeginOutcome.FAILED,
  [RecordState.UNKNOWN]: BeginOutcome.UNKNOWN,
};
const CRASH = Symbol("crash");
const QUIET_MS = 250;

export class MemoryCluster {
  readonly counts = { crashAfter: 0, crashInStep: 0, crashInEffect: 0 };
  readonly #steps = new Map<string, { result?: Uint8Array; savedMs: bigint; position: bigint }>();
  readonly #records = new Map<string, RecordMessage>();
  /** Counts the operations. It serves as the revision and as cluster time. */
  #revision = 0n;
  #checkpointRevision = 0n;

  constructor(
    private readonly crashes: Crashes,
    public checkpoint: Uint8Array,
  ) {}

  /** The names of the effects in doubt. */
  get inDoubt(): string[] {
    return [...this.#records.values()].filter((each) => each.state === RecordState.UNKNOWN).map((each) => each.name);
  }

  /** The fields of a run that describe the earlier attempts. */
  get progress(): Partial<Omit<RunMessage, "$typeName">> {
    const hasPath = [...this.#records.values()].some((each) => each.placement?.decorated);
    const hasEffects = this.#records.size > 0;
    return { checkpoint: this.checkpoint, checkpointRevision: this.#checkpointRevision, hasEffects, hasPath };
  }

  /** Returns a connection that assigns `run`. After a crash it never answers, so the handler gets no further. */
  connect(run: RunMessage, onEnd: (end: End) => void): Connection {
    const listeners = new Set<(event: SessionEvent) => void>();
    const ended = new AbortController();
    const startedAt = now();
    let crashed = false;
    const close = async (): Promise<void> => ended.abort(new SessionLost("the test's session has ended"));
    const call = async (name: OperationName, value: unknown): Promise<unknown> => {
      const { body } = create(OperationSchema, { body: { case: name, value } as Body });
      if (body.case === "serveJobs") {
        const assigned = { case: "runAssigned", value: create(RunAssignedSchema, { run }) } as const;
        if (body.value.slots) for (const listener of listeners) listener(assigned);
        return {};
      }
      await turn(); // A caller that polls must not starve the work that it waits for.
      if (crashed) return new Promise(() => {});
      const answer = this.#answer(body, run);
      if (body.case === "completeRun" || body.case === "failRun") onEnd(body);
      if (answer !== CRASH) {
        return create(OperationResultSchema, { outcome: { case: name, value: answer } as never }).outcome.value;
      }
      crashed = true;
      this.#loseOwner();
      onEnd({ case: "crash" });
      return new Promise(() => {});
    };
    const session: Session = {
      id: run.sessionId,
      signal: ended.signal,
      remainingMs: () => (ended.signal.aborted || crashed ? 0 : Number.POSITIVE_INFINITY),
      localTime: (clusterMs) => startedAt + Number(clusterMs),
      call: call as Session["call"],
      subscribe: (listener) => {
        listeners.add(listener);
        return () => void listeners.delete(listener);
      },
      close,
    };
    const unary = async (method: unknown): Promise<unknown> => {
      if (method === LimitService.method.holdLimit) return {};
      if (method === DedupService.method.listRecords) return { records: structuredClone([...this.#records.values()]) };
      const remainingMs = BigInt(Math.max(Math.floor(startedAt + Number(run.deadlineMs) - now()), 0));
      return { run: { ...run, remainingMs } }; // The only other call of a worker is GetRun.
    };
    const { tenant } = run;
    return { tenant, quietMs: QUIET_MS, session: async () => session, unary: unary as Connection["unary"], close };
  }

  #answer(body: Body, run: RunMessage): object | typeof CRASH {
    this.#revision++;
    switch (body.case) {
      case "getStep":
        return this.#steps.get(body.value.key) ?? {};
      case "saveStep":
        if (this.#reaches("crashInStep")) return CRASH;
        this.#steps.set(body.value.key, {
          result: body.value.notStored ? undefined : body.value.result,
          savedMs: this.#revision,
          position: BigInt(this.#steps.size),
        });
        return this.#reaches("crashAfter") ? CRASH : {};
      case "checkpointRun":
        if (Buffer.compare(this.checkpoint, body.value.state)) this.#checkpointRevision = this.#revision;
        this.checkpoint = body.value.state;
        return this.#reaches("crashAfter") ? CRASH : {};
      case "beginRecord":
        return this.#begin(body.value, run);
      case "completeRecord":
        return this.#complete(body.value.key, { result: body.value.result });
      case "failRecord": {
        const { key, error, tookEffect, inDoubt, retryable, rejected } = body.value;
        if (tookEffect) return this.#complete(key, { error });
        const state = inDoubt ? RecordState.UNKNOWN : retryable ? RecordState.RETRYABLE : RecordState.FAILED;
        Object.assign(this.#records.get(key) ?? {}, { state, error, rejected, ...this.#ended });
        return {};
      }
      case "getJob":
      case "reportCalls":
      case "extendShare":
      case "completeRun":
      case "failRun":
        return {};
      default:
        throw new InvalidArgument(`runHandler cannot answer ${body.case}. Test this against \`tenure dev\``);
    }
  }

  #begin({ key, name, detail, ownerLoss, placement }: BeginRecordRequest, run: RunMessage): object {
    const known = this.#records.get(key);
    const outcome = known && OUTCOMES[known.state];
    if (outcome) {
      return {
        outcome: outcome === BeginOutcome.COMPLETED && known.error ? BeginOutcome.FAILED : outcome,
        record: known,
      };
    }
    const attempt = (known?.attempt ?? 0) + 1;
    const record = create(RecordSchema, {
      ...{ key, name, detail, ownerLoss, placement, attempt, state: RecordState.IN_PROGRESS, begunMs: this.#revision },
      ...{ job: run.job, dueWallMs: run.dueWallMs, runToken: run.token },
    });
    this.#records.set(key, record);
    return { outcome: BeginOutcome.NEW, record };
  }

  #complete(key: string, fields: Partial<RecordMessage>): object | typeof CRASH {
    if (this.#reaches("crashInEffect")) return CRASH;
    Object.assign(this.#records.get(key) ?? {}, fields, {
      state: RecordState.COMPLETED,
      ...this.#ended,
    });
    return this.#reaches("crashAfter") ? CRASH : {};
  }

  get #ended(): Partial<RecordMessage> {
    return { endedMs: this.#revision, endedRevision: this.#revision };
  }

  #loseOwner(): void {
    for (const record of this.#records.values()) {
      if (record.state !== RecordState.IN_PROGRESS) continue;
      record.state = record.ownerLoss === OwnerLossPolicy.UNKNOWN ? RecordState.UNKNOWN : RecordState.RETRYABLE;
      Object.assign(record, this.#ended);
    }
  }

  #reaches(point: keyof Crashes): boolean {
    return ++this.counts[point] === this.crashes[point];
  }
}
