/** The entry point of the client. */

import { checkOptions, jobName, type OptionType } from "../base/arguments.js";
import type { ChangeOptions } from "../base/audit.js";
import { type Duration, toMs } from "../base/durations.js";
import { AgentClosed, InvalidArgument } from "../base/errors.js";
import { type Logger, neverThrowing, standardError } from "../base/log.js";
import type { LeaderOptions } from "../election/leader-options.js";
import type { Leader } from "../election/leaders.js";
import type * as approvals from "../jobs/client/approvals.js";
import type * as budgets from "../jobs/client/budgets.js";
import type * as calls from "../jobs/client/calls.js";
import type * as listing from "../jobs/client/listing.js";
import type { ResultOptions } from "../jobs/client/results.js";
import type { JobOptions } from "../jobs/definitions/options.js";
import type { LimitOptions, LimitSlot } from "../jobs/limits.js";
import type { Schema } from "../jobs/schema.js";
import type { Job } from "../jobs/worker.js";
import { createConnection, type SidecarConnection } from "../session/connection/connection.js";
import { CONNECTION_OPTIONS, type ConnectionOptions } from "../session/connection/options.js";
import { acquireLease, type Lease, type LeaseOptions, stopLeases } from "../session/leases/leases.js";
import { getLease, type LeaseInfo, observe } from "../session/leases/observers.js";
import { noteReload, startServing } from "../session/reloads.js";
import { Replica } from "../session/replica.js";
import { stopOnSignals } from "../session/signals.js";
import { type Guard, type GuardOptions, openGuard } from "../session/switches.js";
import { acceptCalls, finishCalls, type IdempotentOptions, idempotent } from "./idempotent.js";
import { registered, registeredLeaders } from "./registry.js";
import type { Handler } from "./run.js";
import { currentContext, currentTerm, election, jobs, retirement, serveJobs } from "./wiring.js";

const SLOTS_MAX = 1_000;
const NAMES_SHOWN_MAX = 10;
/** `close` aborts handlers without first letting them finish, so they get longer to clean up than in a shutdown. */
const CLOSE_CLEAN_UP_MS = 25_000;
const AGENT_OPTIONS: Record<keyof AgentOptions, OptionType> = {
  slots: "number",
  logger: "any",
  ...CONNECTION_OPTIONS,
};

/** The options of `new Agent`. */
export interface AgentOptions extends ConnectionOptions {
  /** The number of runs at once, from 1 to 1,000. Defaults to 1. */
  slots?: number;
  /** Defaults to standard error. */
  logger?: Logger;
}

/** The options of `agent.run`. */
export interface ServeOptions {
  /**
   * The time that handlers have to finish in a shutdown. Then they are aborted, and have 5 s more. Without this option,
   * they have 20 s, and a running effect has as long as it needs. Runs with effects are handed over in its last 15 s, or
   * by default after 15 s. Set it if your platform kills the process in less than 30 s.
   */
  finishTimeout?: Duration;
  /** Starts the shutdown, as SIGTERM does. */
  signal?: AbortSignal;
  /** Whether SIGTERM and SIGINT start the shutdown, and a second signal aborts the handlers. Defaults to true. */
  handleSignals?: boolean;
  /** Whether to call `process.exit` if a handler outlasts a shutdown that a signal has started. Defaults to true. */
  forceExit?: boolean;
}

/** A job's definition, a schema for its payload, or both. */
export type HandlerOptions<Payload> = (JobOptions | { [Name in keyof JobOptions]?: never }) & {
  /** Validates `run.payload`. A payload that does not match fails the occurrence without further attempts. */
  schema?: Schema<Payload>;
};

/** One replica of an agent. It connects at its first use. */
export class Agent implements AsyncDisposable {
  readonly #connection: SidecarConnection;
  readonly #log: Logger;
  readonly #slots: number;
  readonly #jobs = new Map<string, Job>();
  readonly #leaders = new Map<string, Leader>();
  /** The removed leaders whose campaigns are still ending. */
  readonly #removedLeaders = new Map<string, Leader>();
  #replica: Replica | undefined;
  /** Settles when the replica has stopped. `#running` also includes the closing that follows. */
  #replicaStopped: Promise<unknown> | undefined;
  #running: Promise<void> | undefined;
  #closing: Promise<void> | undefined;

  constructor(name: string, options: AgentOptions = {}) {
    checkOptions(options, "Agent", AGENT_OPTIONS);
    const { slots = 1, logger = standardError, ...connection } = options;
    if (!Number.isInteger(slots) || slots < 1 || slots > SLOTS_MAX) {
      throw new InvalidArgument(`slots must be a whole number from 1 to ${SLOTS_MAX}, not ${String(slots)}`);
    }
    if ([logger?.info, logger?.warn, logger?.error].some((method) => typeof method !== "function")) {
      throw new InvalidArgument("logger must have the methods info, warn and error, as console does");
    }
    this.#slots = slots;
    this.#log = neverThrowing(logger);
    this.#connection = createConnection(name, connection, this.#log);
  }

  /**
   * Registers the handler of a job, or of all jobs that match a pattern such as "digest-*". Returns the handler.
   *
   * With `owner` and `runbookUrl`, the options define the job, and a new definition is deployed with the code.
   * Once the agent serves, another call for the same job replaces its handler, as a hot reload needs.
   */
  job<H extends Handler>(name: string, handler: H): H;
  job<Payload = unknown>(name: string, options: HandlerOptions<Payload>, handler: Handler<Payload>): Handler<Payload>;
  job(given: string, second: HandlerOptions<unknown> | Handler, third?: Handler<never>): Handler<never> {
    const omitsOptions = typeof second === "function" && !third;
    const options = omitsOptions ? {} : second;
    const handler = omitsOptions ? second : third;
    const name = jobName(given, this.#connection.tenant);
    const label = `job ${JSON.stringify(name)}`;
    if (typeof options !== "object" || options === null || typeof handler !== "function") {
      throw new InvalidArgument(`${label} needs a function: write agent.job(name, options, async (run) => { ... })`);
    }
    if (handler.constructor.name.includes("Generator")) {
      throw new InvalidArgument(`the handler of ${label} is a generator, which would never run. Use an async function`);
    }

    // Once the agent serves, a second registration is a hot reload. Before that, it is a mistake.
    if (this.#jobs.has(name) && !this.#replica) throw new InvalidArgument(`${label} has a handler already`);
    const { schema, ...rest } = options as HandlerOptions<unknown>;
    const definition = Object.keys(rest).length ? (rest as JobOptions) : undefined;
    jobs().checkSchema(schema);
    if (definition) jobs().toJobSpec(name, definition); // Only validates. The worker deploys the definition.

    const isReload = this.#jobs.has(name);
    if (isReload) noteReload();
    this.#jobs.set(name, { handler, schema, definition });
    registered.set(handler, { name, handler, schema, definition });
    if (this.#replica) serveJobs(this.#replica, this.#jobs, this.#slots);
    return handler;
  }

  /**
   * Registers a function that `run` calls on one replica at a time, with the lease of this name. Returns the function.
   *
   * It must stop when `lease.signal` aborts: before the lease can expire, on a kill, a transfer or a missed heartbeat,
   * and at shutdown. Whenever it has ended, the replica releases the lease and campaigns again. It uses no slot.
   * At a shutdown or a transfer, its running `idempotent` calls first get up to 5 s. New ones then reject without
   * starting, unless they are nested. Calls after the abort count as cleanup and start, so check the signal before each.
   * Once the agent serves, another call for the same name stops and replaces the function, as a hot reload needs.
   *
   * Names with the same text before their first colon, such as "connector:ann", are a family, which the cluster spreads
   * over the replicas. A shutdown stops more than 64 leaders in waves, within half of `finishTimeout` and at most 10 s.
   * Each kind of log message names at most ten leaders of a family, or ten without a colon, in a minute.
   */
  leader<F extends (lease: Lease) => unknown>(name: string, fn: F): F;
  leader<F extends (lease: Lease) => unknown>(name: string, options: LeaderOptions, fn: F): F;
  leader<F extends (lease: Lease) => unknown>(name: string, second: LeaderOptions | F, third?: F): F {
    const [options, fn] = third === undefined ? [{}, second as F] : [second as LeaderOptions, third];
    const { Leader, leaderName, toLeaderSettings } = election();
    const key = leaderName(name);
    const label = `leader ${JSON.stringify(key)}`;
    if (typeof fn !== "function") {
      throw new InvalidArgument(
        `${label} needs a function: write agent.leader(name, options, async (lease) => { ... })`,
      );
    }
    if (fn.constructor.name.includes("Generator")) {
      throw new InvalidArgument(`${label} is a generator, which would never run. Use an async function`);
    }
    const settings = toLeaderSettings(options);

    // Once the agent serves, a second registration is a hot reload. Before that, it is a mistake.
    const known = this.#leaders.get(key) ?? this.#removedLeaders.get(key);
    if (known && !this.#replica) throw new InvalidArgument(`${label} has a function already`);
    if (known) {
      // A campaign that is still ending continues, so the new function cannot overlap with the old one.
      this.#removedLeaders.delete(key);
      this.#leaders.set(key, known);
      known.replace(fn, settings);
    } else {
      const leader = new Leader(this.#connection, key, fn, settings, this.#log);
      this.#leaders.set(key, leader);
      this.#replica?.addLeader(leader);
    }
    registeredLeaders.set(fn, { name: key, settings });
    return fn;
  }

  /**
   * Ends this replica's campaign for a name, and stops its function as a shutdown does. The agent keeps serving.
   *
   * It does not wait, so the function itself can call it. The name can be registered again at once. The election and
   * its checkpoint stay until `retireElection`. Throws `InvalidArgument` for an unknown name.
   */
  removeLeader(name: string): void {
    const key = election().leaderName(name);
    if (this.#removedLeaders.has(key)) return;
    const leader = this.#leaders.get(key);
    if (!leader) {
      const { size } = this.#leaders;
      const names =
        size > NAMES_SHOWN_MAX
          ? `${size} others`
          : [...this.#leaders.keys()].map((each) => JSON.stringify(each)).join(", ");
      throw new InvalidArgument(`this agent has no leader ${JSON.stringify(key)}. Its leaders are: ${names || "none"}`);
    }
    this.#leaders.delete(key);
    this.#removedLeaders.set(key, leader);
    leader.remove(() => void this.#removedLeaders.delete(key));
  }

  /**
   * Deletes an election with its checkpoint and its history. Returns true once it is gone, also if there was none, and
   * false while any replica, including this one, still leads it or campaigns for it.
   *
   * It first waits until a campaign that `removeLeader` has ended here has left the cluster. So if every replica makes
   * both calls, the last one retires the election. That wait includes the leader's function, which therefore must not
   * await this call. `timeout` defaults to the agent's.
   */
  async retireElection(name: string, options: ChangeOptions & { timeout?: Duration } = {}): Promise<boolean> {
    const key = election().leaderName(name);
    const removed = this.#removedLeaders.get(key)?.removed;
    return retirement().retireElection(this.#connection, key, options, () => this.#leaders.has(key), removed);
  }

  /**
   * Serves jobs and leaders until SIGTERM, SIGINT, `signal` or `close`. Then it shuts down gracefully, and closes the agent.
   *
   * It waits until a sidecar is reachable, and rejects if the sidecar rejects the agent or a definition.
   * Another call waits for the first, whose options apply. If `NODE_ENV` is "development", the agent replaces an
   * earlier one of this process that has the same name and a job or leader in common.
   */
  async run(options: ServeOptions = {}): Promise<void> {
    const types = { finishTimeout: "any", signal: "signal", handleSignals: "boolean", forceExit: "boolean" } as const;
    checkOptions(options, "run", types);
    const finishMs = options.finishTimeout == null ? undefined : toMs(options.finishTimeout, "finishTimeout");
    if (this.#closing) throw new AgentClosed("the agent is closed. Create a new one", { reason: "CLIENT_CLOSED" });
    if (!this.#jobs.size && !this.#leaders.size) {
      throw new InvalidArgument("the agent has no handler: call agent.job(...) or agent.leader(...) before run()");
    }
    this.#running ??= this.#serve(finishMs, options);
    return this.#running;
  }

  /** Serves until the replica stops, and then closes the agent. One that a reload has replaced is only disconnected. */
  async #serve(
    finishMs: number | undefined,
    { signal, handleSignals = true, forceExit = true }: ServeOptions,
  ): Promise<void> {
    const replica = new Replica(this.#connection, this.#log);
    if (this.#jobs.size) serveJobs(replica, this.#jobs, this.#slots);
    this.#replica = replica;
    const stop = (): void => {
      replica.handOver();
      replica.stop();
    };
    if (signal?.aborted) stop();
    signal?.addEventListener("abort", stop);
    const stopHandlingSignals = handleSignals ? stopOnSignals(replica, forceExit, this.#log) : undefined;

    // After a hot reload, the new agent finds this one by its identity, and calls `replace`.
    const { info, tenant, addresses } = this.#connection.settings;
    const replace = (): void => {
      replica.replaced = true;
      replica.stop();
    };
    const identity = JSON.stringify([info.agent, tenant, addresses]);
    const stopServing = startServing({ identity, jobs: this.#jobs, leaders: this.#leaders, replace }, this.#log);

    try {
      this.#replicaStopped = replica.serve(finishMs);
      for (const leader of this.#leaders.values()) replica.addLeader(leader);
      await this.#replicaStopped;
    } finally {
      signal?.removeEventListener("abort", stop);
      stopServing();
      if (replica.replaced && !this.#closing) await this.#disconnect();
      else await this.#close();
      stopHandlingSignals?.();
    }
  }

  /** Aborts the handlers, waits up to 25 s for them and for idempotent calls, and releases everything. Never rejects. */
  close(): Promise<void> {
    const closed = this.#close();
    // A handler or a leader must not wait for its own end.
    const isInOwnHandler = currentContext()?.connection === this.#connection;
    const isInOwnLeader = currentTerm()?.connection === this.#connection;
    return isInOwnHandler || isInOwnLeader ? Promise.resolve() : closed;
  }

  /** Calls `close` at the end of an `await using` block. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Acquires a lease, which at most `capacity` replicas hold at once. Rejects with `LeaseHeld` if it is taken. */
  lease(name: string, options?: LeaseOptions): Promise<Lease> {
    return acquireLease(this.#connection, name, options, this.#log);
  }

  /** Returns who holds a lease, such as an election's leader, and who waits for it. The read is linearizable. */
  getLease(name: string, options?: { signal?: AbortSignal }): Promise<LeaseInfo> {
    return getLease(this.#connection, name, options);
  }

  /**
   * Yields the state of a lease, and then each change. Quick changes may be merged.
   *
   * It confirms the state every 5 s. If no sidecar does so within the agent's `timeout`, it logs the outage and throws
   * `Unavailable`. With `onOutage: "retry"`, it instead yields nothing until a sidecar responds, so the last state may
   * be outdated. Permanent errors, `signal` and `close` always end it.
   */
  observe(
    name: string,
    options?: { signal?: AbortSignal; onOutage?: "retry" | "raise" },
  ): AsyncGenerator<LeaseInfo, void> {
    return observe(this.#connection, name, this.#log, options);
  }

  /** Puts work outside a run under the kill switches of a job, or of the tenant. Rejects with `SwitchedOff`. */
  guard(job?: string, options?: GuardOptions): Promise<Guard> {
    return openGuard(this.#connection, job, options);
  }

  /** Waits until a limit that all replicas share allows one request. */
  limit(name: string, options?: LimitOptions): Promise<LimitSlot> {
    return jobs().acquireLimit(this.#connection, name, options);
  }

  /** Wraps a function, so that it takes effect once per key on all replicas. Later calls get the stored result. */
  idempotent<A extends unknown[], T>(
    fn: (...args: A) => T | Promise<T>,
    options: IdempotentOptions<A>,
  ): (...args: A) => Promise<T> {
    return idempotent(this.#connection, this.#log, fn, options, this.#connection.settings.info.agent);
  }

  /** Creates or replaces a job, and returns its revision. */
  applyJob(name: string, options: calls.ApplyOptions): Promise<number> {
    return jobs().applyJob(this.#connection, name, options, this.#log);
  }

  /** Returns a job's state and options. Rejects with `NotFound`. */
  getJob(name: string, options?: { signal?: AbortSignal }): Promise<Required<listing.JobInfo>> {
    return jobs().getJob(this.#connection, name, options);
  }

  /**
   * Changes some options of a job, keeps the others, and returns its revision. Concurrent edits of different options
   * all apply. Rejects with `InvalidArgument` if a job that runs once is moved or enabled too late to run.
   */
  editJob(name: string, changes: calls.EditOptions): Promise<number> {
    return jobs().editJob(this.#connection, this.#log, name, changes);
  }

  /**
   * Makes a job due now. Its run belongs to the trace of the active span.
   *
   * A paused job queues a trigger that has a key or a group. Any other rejects with `SwitchedOff`, as all do during a
   * drain, a kill or the pause after a restore.
   */
  triggerJob(name: string, options?: calls.TriggerOptions): Promise<listing.Occurrence> {
    return jobs().triggerJob(this.#connection, this.#log, name, options, jobs().currentTraceparent());
  }

  /**
   * Waits for an occurrence, given as itself, its `ref`, or a job's name with `key`. Returns what its handler returned.
   *
   * Other outcomes reject with `OccurrenceFailed`, `OccurrenceCancelled`, `Skipped`, `OccurrenceUnknown` or `ResultNotKept`.
   * If the occurrence is held, the error's reason is `HELD`, and `facts.group` names any group that it stops.
   * A `Date` in a result or a payload arrives as ISO text. A handler keeps its slot while it waits, so raise `slots`.
   */
  waitForResult<T = unknown>(occurrence: listing.Occurrence | string, options?: ResultOptions): Promise<T> {
    return jobs().waitForResult(this.#connection, occurrence, options) as Promise<T>;
  }

  /** Returns the state and the checkpoint of an occurrence, or of the one with this `ref`. Rejects with `NotFound`. */
  getOccurrence(
    occurrence: listing.Occurrence | string,
    options?: { signal?: AbortSignal },
  ): Promise<listing.Occurrence> {
    return jobs().getOccurrence(this.#connection, occurrence, options);
  }

  /**
   * Cancels an occurrence, or the one with this `ref`, and returns it. It needs the operator role.
   *
   * A running one stays "running" until its handler stops, and a started effect may finish within `interruptGrace`.
   * With an effect in doubt, it is held, and ends cancelled once that is settled. A finished one is returned as it is.
   */
  cancelOccurrence(occurrence: listing.Occurrence | string, options?: ChangeOptions): Promise<listing.Occurrence> {
    return jobs().cancelOccurrence(this.#connection, occurrence, options);
  }

  /**
   * Continues an unsuccessful occurrence with its payload, checkpoint, steps and effects. A name means the latest.
   * With `wake`, this only ends a deferral.
   */
  retryJob(job: string | listing.Occurrence, options?: calls.RetryOptions): Promise<listing.Occurrence> {
    return jobs().retryJob(this.#connection, job, options);
  }

  /** Deletes a job, cancels its pending occurrences and interrupts its runs. Without `erase`, its history is kept. */
  deleteJob(name: string, options?: calls.DeleteOptions): Promise<void> {
    return jobs().deleteJob(this.#connection, name, options);
  }

  /** Lists the jobs that match a pattern such as "digest-*". */
  listJobs(pattern?: string, options?: { signal?: AbortSignal }): AsyncGenerator<listing.JobInfo, void> {
    return jobs().listJobs(this.#connection, pattern, options);
  }

  /** Lists the occurrences of a job or a pattern. */
  occurrences(job: string, filter?: listing.OccurrenceFilter): AsyncGenerator<listing.Occurrence, void> {
    return jobs().occurrences(this.#connection, job, filter);
  }

  /** Returns the open approval requests of the tenant, a job or a pattern, earliest deadline first. */
  listApprovals(job?: string, options?: { signal?: AbortSignal }): Promise<approvals.ApprovalRequest[]> {
    return jobs().listApprovals(this.#connection, job, options);
  }

  /** Decides a request, or the one with this ID. It needs the operator role. Rejects with `NotFound` unless it is open. */
  decideApproval(request: approvals.ApprovalRequest | string, options: approvals.DecideOptions): Promise<void> {
    return jobs().decideApproval(this.#connection, request, options);
  }

  /**
   * Creates a budget or changes its caps, and keeps its spending and other settings. It needs the operator role.
   * Of two changes at the same moment, one can overwrite the other.
   */
  setBudget(name: string, options: budgets.BudgetOptions): Promise<void> {
    return jobs().setBudget(this.#connection, name, options);
  }

  /** Returns the cap and the spending of one of the tenant's budgets. Rejects with `NotFound`. */
  getBudget(name: string, options?: { signal?: AbortSignal }): Promise<budgets.BudgetInfo> {
    return jobs().getBudget(this.#connection, name, options);
  }

  /** Deletes a budget. It needs the operator role. Rejects with `NotFound`, or BUDGET_IN_USE while a job names it. */
  deleteBudget(name: string, options?: ChangeOptions): Promise<void> {
    return jobs().deleteBudget(this.#connection, name, options);
  }

  /** Releases everything, but leaves the agent usable: a server can keep older copies of a module for other routes. */
  async #disconnect(): Promise<void> {
    await finishCalls(this.#connection, CLOSE_CLEAN_UP_MS);
    await stopLeases(this.#connection);
    await this.#connection.disconnect();
    if (!this.#closing) acceptCalls(this.#connection);
  }

  /** Starts closing, once: ends the handlers and idempotent calls, then the leases, and last the connection. */
  #close(): Promise<void> {
    this.#closing ??= finishCalls(this.#connection, CLOSE_CLEAN_UP_MS, this.#replicaStopped)
      .then(() => stopLeases(this.#connection))
      // A leader that ignores its signal is still at work, so its lease is left to expire instead of being released.
      .then(() => this.#connection.close({ releases: !this.#replica?.isLeading }));
    // This makes `#replicaStopped` settle, which the chain above waits for.
    this.#replica?.abortRuns(CLOSE_CLEAN_UP_MS);
    return this.#closing;
  }
}
