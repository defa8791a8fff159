/** A triggered occurrence in memory: its visible state, and what its next attempt waits for. */

import { create } from "@bufbuild/protobuf";
import { ApprovalCause } from "../../base/generated/tenure/v1/approval_pb.js";
import * as pb from "../../base/generated/tenure/v1/job_pb.js";
import { TIMER_MAX_MS } from "../../session/replica.js";
import type { Budget } from "./budget.js";
import type { History } from "./history.js";
import type { End } from "./lifecycle.js";

const { PENDING, RUNNING, RETRYING, SUCCEEDED, UNKNOWN, CANCELLED } = pb.OccurrenceState;
const DAY_MS = 86_400_000;
const BACKOFF_MS = 1_000;

export class Triggered {
  readonly occurrence: pb.Occurrence;
  /** The open approval requests, by ID. */
  readonly requests = new Map<string, pb.ActionRequest>();
  /** Settles when the occurrence ends. It rejects if the test cannot continue. */
  ended: Promise<unknown>;
  #onEnd = (_?: unknown): void => {};
  /** Starts the attempt that waits for its turn. */
  #start?: () => void;
  /** Ends the delay of the current deferral. */
  #endDelay?: () => void;
  /** True if a wake has come during the latest run. */
  #isWoken = false;
  #budget?: Budget;
  #failure?: pb.FailRunRequest;
  #decideByMs = 0n;

  constructor(
    readonly history: History,
    readonly trigger: { key?: string; payload?: Uint8Array; isFollowUp: boolean },
    /** True if `applyJob` or `editJob` has defined the job. The occurrences of other jobs do not queue. */
    readonly isApplied: boolean,
    private readonly cluster: { hasApprover: boolean; dispatch(): void },
  ) {
    const { job, dueWallMs, sequence, group } = history.run;
    this.occurrence = create(pb.OccurrenceSchema, { job, dueWallMs, sequence, group, state: PENDING, cost: {} });
    this.ended = new Promise((resolve) => (this.#onEnd = resolve));
  }

  get isUnfinished(): boolean {
    return [PENDING, RUNNING, RETRYING].includes(this.occurrence.state);
  }

  /** True if the job's other occurrences must wait for this one. */
  get isActive(): boolean {
    return this.isUnfinished && !this.requests.size;
  }

  /** True if the handler's own `Permanent` has ended the last attempt. */
  get isGivenUp(): boolean {
    return this.#failure?.retryable === false && !this.#failure.stopsGroup;
  }

  get hasOwnPayload(): boolean {
    return this.trigger.key !== undefined || this.trigger.payload !== undefined;
  }

  get approvals(): object[] {
    const { job, dueWallMs, error: explanation } = this.occurrence;
    const shared = { job, dueWallMs, explanation, cause: ApprovalCause.ACTION, deadlineWallMs: this.#decideByMs };
    return [...this.requests].map(([approvalId, { $typeName, ...action }]) => ({ ...action, ...shared, approvalId }));
  }

  /** Resolves when the next attempt may start, which is never after a cancellation. */
  turn(): Promise<void> {
    return new Promise((start) => {
      const ready = (): void => {
        this.#endDelay = undefined;
        this.#start = start;
        this.update(this.history.run.attempt ? { state: RETRYING } : {});
      };
      if (!this.isApplied || this.history.outcome !== "deferred" || this.#failure?.needed) return ready();
      const isOwn = this.#failure?.delaySource === pb.DelaySource.HANDLER && !this.#failure.providerFailed;
      if (this.#isWoken && isOwn) return ready();
      this.#endDelay = ready;
      this.update({ state: RETRYING });
      const delayMs = Math.min(Number(this.#failure?.retryAfterMs) || BACKOFF_MS, TIMER_MAX_MS);
      setTimeout(() => this.#endDelay === ready && this.wake(), delayMs).unref();
    });
  }

  wake(): void {
    this.#isWoken = true;
    if (this.isUnfinished) this.#endDelay?.();
  }

  /** Starts the next attempt, unless it waits for its time or its budget. `spec` is the job's current definition. */
  tryStart(spec: pb.JobSpec, budget?: Budget): void {
    const { history } = this;
    if (!this.#start) return;
    const isFunded = budget ? budget.admit(history, this.#failure?.needed) : !(this.isApplied && spec.budget);
    this.occurrence.waitsForBudget = !isFunded;
    if (!isFunded) return;
    this.#budget = budget;
    this.#isWoken = false;
    history.cap.budget = budget && {
      name: spec.budget ?? "",
      units: budget.uses().map((each) => each.unit),
      couldFit: (needed) => budget.couldFit(needed),
      reserve: (needed) => budget.reserve(history, needed),
    };
    // An occurrence that has asked for an approval keeps its payload.
    if (!this.hasOwnPayload && !history.run.decisions.length) history.run.payload = spec.payload;
    history.run.zone = spec.schedule?.zone ?? "";
    Object.assign(this.occurrence, { state: RUNNING, attempt: history.run.attempt + 1 });
    this.#start();
    this.#start = undefined;
  }

  /** Counts an attempt's cost, and opens its approval requests if somebody will decide them. */
  endAttempt(end: End, actions: pb.ActionRequest[]): void {
    const { history, occurrence } = this;
    const { attemptCost } = history.cap;
    this.#budget?.charge(history, attemptCost);
    for (const unit of ["usdMicros", "tokens"] as const) (occurrence.cost as pb.Cost)[unit] += attemptCost[unit];
    this.#failure = end.case === "failRun" ? end.value : undefined;
    occurrence.error = this.#failure?.error ?? "";
    if (!this.isApplied && !this.cluster.hasApprover) return;
    for (const [at, action] of actions.entries()) this.requests.set(`a${history.run.token}-${at}`, action);
    this.#decideByMs = BigInt(Date.now()) + (history.spec.approval?.withinMs || BigInt(DAY_MS));
  }

  cancel(): void {
    if (!this.isUnfinished && this.occurrence.state !== UNKNOWN && !this.occurrence.held) return;
    this.history.cancellation.abort();
    this.update();
  }

  /** Changes the occurrence. A cancelled one ends once it no longer runs, unless it has succeeded or is in doubt. */
  update(fields: Partial<pb.Occurrence> = {}): void {
    const occurrence: pb.Occurrence = Object.assign(this.occurrence, fields);
    if (this.history.cancellation.signal.aborted && ![RUNNING, SUCCEEDED].includes(occurrence.state)) {
      occurrence.held = this.history.inDoubt.length > 0;
      occurrence.state = occurrence.held ? UNKNOWN : CANCELLED;
      occurrence.reason = occurrence.held ? "effect_in_doubt: cancelled" : "cancelled";
    }
    if (!this.isUnfinished) {
      occurrence.endedWallMs ||= BigInt(Date.now());
      occurrence.waitsForBudget = false;
      this.requests.clear();
      this.#onEnd();
    }
    occurrence.approvalId = [...this.requests.keys()][0] ?? "";
    this.cluster.dispatch();
  }
}
