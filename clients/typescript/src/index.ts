/** Scheduled jobs, durable steps, once-only effects and leases for replicated agents. Start with `Agent`. */

/// <reference lib="esnext.disposable" preserve="true" />

export { Agent, type AgentOptions, type HandlerOptions, type ServeOptions } from "./agent.js";
export type { CommandOptions, CommandResult } from "./command.js";
export type { TlsOptions } from "./connection/options.js";
export type { Reservation, ReserveOptions } from "./costs/account.js";
export type { Cost } from "./costs/amounts.js";
export { type MeteredFetchOptions, meteredFetch } from "./costs/fetch.js";
export type { Price } from "./costs/prices.js";
export { patient } from "./costs/providers.js";
export type { Duration } from "./durations.js";
export { type EffectOptions, effect, type KeyOptions, step } from "./effects/decorators.js";
export type { IdempotentOptions } from "./effects/idempotent.js";
export type { OnceOptions } from "./effects/once.js";
export type { StepOptions } from "./effects/steps.js";
export * from "./errors.js";
export type { Guard, GuardOptions } from "./guards.js";
export type { ApprovalRequest, DecideOptions } from "./jobs/approvals.js";
export type { ApplyOptions, ChangeOptions, RetryOptions as RetryJobOptions, TriggerOptions } from "./jobs/calls.js";
export type { JobInfo, Occurrence, OccurrenceFilter, OccurrenceState } from "./jobs/listing.js";
export type { JobOptions } from "./jobs/options.js";
export type { ResultOptions } from "./jobs/results.js";
export type { Lease, LeaseOptions } from "./leases.js";
export type { LimitOptions, LimitSlot } from "./limits.js";
export type { Logger } from "./log.js";
export type { Handler, Run } from "./run.js";
export { logFields } from "./worker/log-fields.js";
export { NotNow, type NotNowOptions, Permanent, Retry, type RetryOptions } from "./worker/outcomes.js";
export type { Schema } from "./worker/schema.js";
