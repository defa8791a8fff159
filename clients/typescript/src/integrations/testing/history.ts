/** One occurrence in memory: its latest run, and what its attempts have left behind. */

import { randomUUID } from "node:crypto";
import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { now } from "../../base/clock.js";
import { type Record as RecordMessage, RecordState } from "../../base/generated/tenure/v1/dedup_pb.js";
import {
  ActionDecisionSchema,
  type ActionRequest,
  type JobSpec,
  JobSpecSchema,
  type Run as RunMessage,
  RunSchema,
} from "../../base/generated/tenure/v1/job_pb.js";
import { decideOutcome, type End, type Outcome } from "./lifecycle.js";
import { RunCap } from "./run-cap.js";
import type { Store } from "./store.js";

const TIMEOUT_MS = 3_600_000n;
const RESTARTS_MAX = 25;

export class History {
  /** The latest run. It carries the checkpoint and the decisions to the next one. */
  run: RunMessage;
  /** The local time at which that run started. */
  startedAt = 0;
  outcome?: Outcome;
  readonly cap: RunCap;
  readonly cancellation = new AbortController();
  /** The sum of the delays that deferrals have asked for. */
  deferredMs = 0n;
  #restartsInARow = 0;

  constructor(
    readonly store: Store,
    readonly spec: JobSpec = create(JobSpecSchema),
    fields: Exclude<MessageInitShape<typeof RunSchema>, RunMessage> = {},
  ) {
    this.cap = new RunCap(spec);
    this.run = create(RunSchema, {
      tenant: "default",
      job: "test",
      idempotencyKey: `test-${randomUUID()}`,
      remainingMs: spec.timeoutMs ?? TIMEOUT_MS,
      deadlineMs: spec.timeoutMs ?? TIMEOUT_MS,
      mayHaveSteps: true,
      ...fields,
    });
  }

  get effects(): RecordMessage[] {
    return this.store.effects(this.run.idempotencyKey);
  }

  get inDoubt(): RecordMessage[] {
    return this.effects.filter((each) => each.state === RecordState.UNKNOWN);
  }

  get remainingMs(): number {
    return Math.max(this.startedAt + Number(this.run.deadlineMs) - now(), 0);
  }

  /** Returns the next run, as a copy for its worker. */
  startAttempt(): RunMessage {
    const token = ++this.store.lastToken;
    this.startedAt = now();
    this.run = {
      ...this.run,
      token,
      runId: `r${token}`,
      sessionId: `s${token}`,
      attempt: this.run.attempt + 1,
      share: this.cap.startAttempt(),
      hasEffects: this.effects.length > 0,
      hasPath: this.run.decisions.length > 0 || this.effects.some((each) => each.placement?.decorated),
    };
    return { ...this.run };
  }

  endAttempt(end: End): Outcome {
    if (end.case !== "crash" && end.value.spent) this.cap.settle(end.value.spent);
    this.outcome = decideOutcome(this.spec, {
      end,
      timedOut: this.remainingMs === 0,
      inDoubt: this.inDoubt.length > 0,
      overCap: this.cap.reached,
      capIsSpent: this.cap.error !== "",
      mayRestart: this.#restartsInARow < RESTARTS_MAX,
    });
    this.#restartsInARow = this.outcome === "replayed" ? this.#restartsInARow + 1 : 0;
    if (end.case === "failRun" && end.value.notNow) this.deferredMs += end.value.retryAfterMs;
    return this.outcome;
  }

  decide({ key, effect }: ActionRequest, approved: boolean, who = { actor: "test", reason: "" }): void {
    const decision = create(ActionDecisionSchema, { key, effect, approved, ...(approved ? {} : who) });
    this.run.decisions = [...this.run.decisions, decision];
  }

  /** Continues an occurrence that has ended, as `job retry` does. */
  retry(): void {
    if (this.outcome === "succeeded") this.run.succeededToken = this.run.token;
    this.run.retries++;
  }
}
