/** A cluster in memory that knows one occurrence, and gives each of its attempts a connection of its own. */

import { setImmediate as nextIteration } from "node:timers/promises";
import { create } from "@bufbuild/protobuf";
import { now } from "../../base/clock.js";
import { InvalidArgument, SessionLost } from "../../base/errors.js";
import { DedupService, type Record as RecordMessage, RecordState } from "../../base/generated/tenure/v1/dedup_pb.js";
import { FailRunRequestSchema, type Run as RunMessage } from "../../base/generated/tenure/v1/job_pb.js";
import { LimitService } from "../../base/generated/tenure/v1/limit_pb.js";
import {
  type Operation,
  OperationResultSchema,
  OperationSchema,
  RunAssignedSchema,
  RunInterruptedSchema,
} from "../../base/generated/tenure/v1/session_pb.js";
import { CANCELLED } from "../../jobs/attempt.js";
import type { Connection, OperationName, Session, SessionEvent } from "../../session/connection/types.js";
import type { History } from "./history.js";
import type { End } from "./lifecycle.js";

type Body = Operation["body"];

export interface Crashes {
  /** Crashes once this many steps, effects and checkpoints are stored. */
  crashAfter?: number;
  /** Crashes when the function of the nth step has returned, before its result is stored. */
  crashInStep?: number;
  /** Crashes when the nth effect has happened, before it is recorded. */
  crashInEffect?: number;
}

const CRASH = Symbol("crash");
const QUIET_MS = 250;
const GRACE_MS = 10_000n;

export class MemoryCluster {
  readonly counts = { crashAfter: 0, crashInStep: 0, crashInEffect: 0 };
  /** Crashes the attempt that was connected last. */
  crash = (): void => {};

  constructor(
    readonly history: History,
    private readonly crashes: Crashes = {},
  ) {}

  /** Returns a connection that assigns `run`. After a crash it never answers, so the handler gets no further. */
  connect(run: RunMessage, onEnd: (end: End) => void): Connection {
    const listeners = new Set<(event: SessionEvent) => void>();
    const ended = new AbortController();
    const { history } = this;
    const { startedAt } = history;
    let crashed = false;
    const crash = (): void => {
      if (crashed) return;
      crashed = true;
      history.store.loseOwner(run.idempotencyKey);
      onEnd({ case: "crash" });
    };
    this.crash = crash;
    const close = async (): Promise<void> => ended.abort(new SessionLost("the test's session has ended"));
    const interrupt = (): void => {
      const graceMs = history.spec.interruptGraceMs ?? GRACE_MS;
      const deadlineMs = BigInt(Math.ceil(now() - startedAt)) + graceMs;
      const value = create(RunInterruptedSchema, { runId: run.runId, cause: CANCELLED, graceMs, deadlineMs });
      for (const listener of listeners) listener({ case: "runInterrupted", value });
    };
    history.cancellation.signal.onabort = interrupt;

    const call = async (name: OperationName, value: unknown): Promise<unknown> => {
      const { body } = create(OperationSchema, { body: { case: name, value } as Body });
      if (body.case === "serveJobs") {
        const assigned = { case: "runAssigned", value: create(RunAssignedSchema, { run }) } as const;
        // A worker announces 0 slots when it stops.
        if (body.value.slots) for (const listener of listeners) listener(assigned);
        if (history.cancellation.signal.aborted) interrupt();
        return {};
      }
      await nextIteration(); // A caller that polls must not starve the work that it waits for.
      if (crashed) return new Promise(() => {});
      const answer = this.#answer(body, run);
      if (body.case === "completeRun" || body.case === "failRun") onEnd(body);
      if (body.case === "acknowledgeInterrupt") {
        onEnd({ case: "failRun", value: create(FailRunRequestSchema, { spent: body.value.spent, stopsGroup: true }) });
      }
      if (answer !== CRASH) {
        return create(OperationResultSchema, { outcome: { case: name, value: answer } as never }).outcome.value;
      }
      crash();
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
      if (method === DedupService.method.listRecords) return { records: structuredClone(history.effects) };
      const remainingMs = BigInt(Math.ceil(history.remainingMs));
      return { run: { ...run, remainingMs } }; // The only other call of a worker is GetRun.
    };
    const { tenant } = run;
    return { tenant, quietMs: QUIET_MS, session: async () => session, unary: unary as Connection["unary"], close };
  }

  /** Applies an operation to the store. Returns its response, or `CRASH` at the point that the test has chosen. */
  #answer(body: Body, run: RunMessage): object | typeof CRASH {
    const { store, cap } = this.history;
    const record = (key: string) => store.of(run.idempotencyKey).effects.get(key) as RecordMessage;
    switch (body.case) {
      case "getStep":
        return store.getStep(run, body.value);
      case "getRecord":
        return store.getRecord(run, body.value);
      case "saveStep": {
        const isStep = !body.value.journalPage;
        if (isStep && this.#reaches("crashInStep")) return CRASH;
        store.saveStep(run, body.value);
        return isStep && this.#reaches("crashAfter") ? CRASH : {};
      }
      case "checkpointRun":
        store.saveCheckpoint(this.history.run, body.value.state);
        return this.#reaches("crashAfter") ? CRASH : {};
      case "beginRecord":
        return store.begin(body.value, run);
      case "completeRecord":
        if (this.#reaches("crashInEffect")) return CRASH;
        store.finish(record(body.value.key), RecordState.COMPLETED, body.value);
        return this.#reaches("crashAfter") ? CRASH : {};
      case "failRecord":
        if (body.value.tookEffect && this.#reaches("crashInEffect")) return CRASH;
        store.fail(record(body.value.key), body.value);
        return body.value.tookEffect && this.#reaches("crashAfter") ? CRASH : {};
      case "extendShare":
        return cap.extend(body.value);
      case "getJob":
      case "reportCalls":
      case "acknowledgeInterrupt":
      case "completeRun":
      case "failRun":
        return {};
      default:
        throw new InvalidArgument(`runHandler cannot answer ${body.case}. Test this against \`tenure dev\``);
    }
  }

  /** Counts one more pass of a crash point, and returns whether the test wants the crash at this one. */
  #reaches(point: keyof Crashes): boolean {
    this.counts[point] += 1;
    return this.counts[point] === this.crashes[point];
  }
}
