/** Scheduled jobs, durable steps, once-only effects and leases for replicated agents. Start with `Agent`. */

/// <reference lib="esnext.disposable" preserve="true" />

import { rememberModules } from "./base/own-modules.js";

export { Agent, type AgentOptions, type HandlerOptions, type ServeOptions } from "./api/agent.js";
export { data, effect, meteredFetch, patient, resource, step } from "./api/decorators.js";
export type { IdempotentOptions } from "./api/idempotent.js";
export { logFields } from "./api/log-fields.js";
export type { Handler, Run } from "./api/run.js";
export type { Cost } from "./base/amounts.js";
export type { ChangeOptions } from "./base/audit.js";
export type { Duration } from "./base/durations.js";
export * from "./base/errors.js";
export type { Logger } from "./base/log.js";
export { NotNow, type NotNowOptions, Permanent, Retry, type RetryOptions } from "./base/outcomes.js";
export type { EffectOptions, KeyOptions } from "./durable/forms/decorators.js";
export type { LeaderOptions } from "./election/leader-options.js";
export type { Reservation, ReserveOptions } from "./jobs/account.js";
export type { ApprovalRequest, DecideOptions } from "./jobs/client/approvals.js";
export type { BudgetInfo, BudgetOptions } from "./jobs/client/budgets.js";
export type {
  ApplyOptions,
  DeleteOptions,
  EditOptions,
  RetryOptions as RetryJobOptions,
  TriggerOptions,
} from "./jobs/client/calls.js";
export type { JobInfo, Occurrence, OccurrenceFilter, OccurrenceState } from "./jobs/client/listing.js";
export type { ResultOptions } from "./jobs/client/results.js";
export type { CommandOptions, CommandResult } from "./jobs/commands/command.js";
export type { JobOptions } from "./jobs/definitions/options.js";
export type { LimitOptions, LimitSlot } from "./jobs/limits.js";
export type { Schema } from "./jobs/schema.js";
export type { MeteredFetchOptions } from "./models/metering/fetch.js";
export type { Price } from "./models/metering/prices.js";
export type { TlsOptions } from "./session/connection/options.js";
export type { Lease, LeaseOptions } from "./session/leases/leases.js";
export type { LeaseInfo } from "./session/leases/observers.js";
export type { Guard, GuardOptions } from "./session/switches.js";

rememberModules();
