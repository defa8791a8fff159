/** The interfaces through which a run uses costs and providers without knowing them. api/wiring.ts supplies them. */

import type { Cost } from "../base/amounts.js";
import type { Cost as CostMessage } from "../base/generated/tenure/v1/job_pb.js";
import type { NotNow } from "../base/outcomes.js";
import type { CallObserver } from "../durable/state.js";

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
