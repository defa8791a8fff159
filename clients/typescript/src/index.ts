/** Scheduled jobs, durable steps, once-only effects and leases for replicated agents. Start with `Agent`. */

/// <reference lib="esnext.disposable" preserve="true" />

export { Agent, type AgentOptions, type HandlerOptions, type ServeOptions } from "./api/agent.js";
export { type EffectOptions, effect, type KeyOptions, step } from "./api/decorators.js";
export type { IdempotentOptions } from "./api/idempotent.js";
export type { ApprovalRequest, DecideOptions } from "./api/jobs/approvals.js";
export type { ApplyOptions, ChangeOptions, RetryOptions as RetryJobOptions, TriggerOptions } from "./api/jobs/calls.js";
export type { JobInfo, Occurrence, OccurrenceFilter, OccurrenceState } from "./api/jobs/listing.js";
export type { ResultOptions } from "./api/jobs/results.js";
export { logFields } from "./api/log-fields.js";
export type { OnceOptions, StepOptions } from "./api/older-forms.js";
export type { Handler, Run } from "./api/run.js";
export type { Cost } from "./base/amounts.js";
export type { Duration } from "./base/durations.js";
export * from "./base/errors.js";
export type { Logger } from "./base/log.js";
export { NotNow, type NotNowOptions, Permanent, Retry, type RetryOptions } from "./base/outcomes.js";
export type { Reservation, ReserveOptions } from "./extensions/account.js";
export type { CommandOptions, CommandResult } from "./extensions/commands/command.js";
export { type MeteredFetchOptions, meteredFetch } from "./extensions/metering/fetch.js";
export type { Price } from "./extensions/metering/prices.js";
export { patient } from "./extensions/providers/deferrals.js";
export type { JobOptions } from "./runs/jobs/options.js";
export type { LeaderOptions } from "./runs/leader-options.js";
export type { LimitOptions, LimitSlot } from "./runs/limits.js";
export type { Schema } from "./runs/schema.js";
export type { TlsOptions } from "./session/connection/options.js";
export type { Lease, LeaseOptions } from "./session/leases/leases.js";
export type { LeaseInfo } from "./session/leases/observers.js";
export type { Guard, GuardOptions } from "./session/switches.js";
