/** The interfaces between a run and the parts that attach to it: its costs, durable calls and providers' errors. */

import type { Cost } from "../base/amounts.js";
import type { ActionRequest, Cost as CostMessage } from "../base/generated/tenure/v1/job_pb.js";
import type { NotNow } from "../base/outcomes.js";

export type Action = Pick<ActionRequest, "key" | "function" | "arguments"> & { effect?: string; jobScope?: boolean };

/** A report that replaces the handler's outcome, whatever the handler has made of its error. */
export type Suspension =
  | { kind: "waiting"; requests: Action[] }
  | { kind: "withheld" | "oversized" | "replayed" | "handedOver"; text: string };

/** The steps, effects and approvals of one run. */
export interface Durable {
  readonly hasRequests: boolean;
  /** True if a step has replayed "not ready", and the handler has got no new result and no replayed error. */
  readonly isPollingInStep: boolean;
  /** True if the calling code belongs to an open effect. */
  readonly isInsideEffect: boolean;
  /** The explanation for a step that this attempt has repeated because of its result's size, or "". */
  readonly oversizedRepeat: string;
  /** The explanation for a failed call that its fallback keeps from being tried again, or "". */
  readonly keptError: string;
  /** The idempotency key of the occurrence from which the enclosing effect was taken over, or "". */
  readonly firstOccurrence: string;
  /** The error of a call that a doubt or a hold has stopped. */
  readonly metDoubt: Error | undefined;
  /** True while a step, an effect or a recorded request runs, and does not wait for the others. */
  readonly isWorking: boolean;
  noteCheckpointLoaded(): void;
  noteHandlerThrew(): void;
  /** Throws if no further effect may start. */
  throwIfStopped(what: string): void;
  /** Waits while the checkpoint would cover a call that may be handed over. */
  beforeCheckpoint(): Promise<void>;
  /** Makes the attempt and the enclosing calls fail, even if they catch this error. */
  reject(error: unknown): void;
  /** Throws unless the handler's return is a success. */
  checkSuccess(): Promise<void>;
  /** Saves what the next attempt needs. Call it while the run is still valid. */
  close(failure: { error: unknown } | undefined): Promise<Suspension | undefined>;
}

/** Follows the calls of an attempt, to learn which work the next one need not repeat. */
export interface CallObserver {
  /** Set when a call returns its stored result. */
  hasReplayed: boolean;
  /** True while the handler's latest answer is a stored "not ready". */
  hasReplayedPoll: boolean;
  /** Set when the function of a call starts. */
  hasPerformed: boolean;
  /** Encloses one try of the call with this key. */
  saving<T>(key: string, work: () => Promise<T>): Promise<T>;
}

/** The cost fields of a run's report. Both are missing if the handler has stated no cost. */
export interface CostReport {
  spent?: CostMessage;
  inDoubt?: CostMessage;
}

/** The spending of one run. */
export interface Costs extends CallObserver {
  readonly spent: Required<Cost>;
  /** States that the handler was not called. Otherwise the run's whole allowance would count as spent. */
  noteNotStarted(): void;
  /** Returns the final cost, for the run's report. */
  finish(hasSucceeded: boolean): CostReport;
  /** Reports the cost of a run that has no report. Never rejects. */
  settleLost(): Promise<void>;
}

/** A provider's error after which waiting helps. */
export interface Deferral {
  /** The delay that the provider has named, or 0. */
  afterMs: number;
  /** True if `afterMs` is the reset time of a rate limit, and not a delay that the provider has asked for. */
  isDelayGuessed: boolean;
  reason: string;
  /** True if a metered `fetch` has held its own limit for this error, so that no other limit must be held. */
  hasHeldLimit: boolean;
  /** True if the error is a model provider's own 500. */
  isModelFailure: boolean;
  /** Returns the one limit that is named after the provider. Holding a wrong limit would stop unrelated work. */
  findLimit(limits: readonly string[]): string | undefined;
}

/** Reads the errors of model providers and their SDKs. */
export interface ProviderErrors {
  /** Returns the client's own reason for a failed request, which an SDK has wrapped. Outside the handler, pass `costs`. */
  findOwnError(error: unknown, costs?: Costs): Error | undefined;
  deferralOf(error: NotNow): Deferral | undefined;
  /** Returns whether the run waits for a model that has failed. */
  isOutage(error: NotNow): boolean;
}
