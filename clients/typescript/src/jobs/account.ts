/**
 * A run's allowance and spending, and their reports to the cluster (requirement 16).
 *
 * Reservations within the allowance need no call. Reports state totals, so a repeated one counts nothing twice.
 * An unconfirmed amount counts as spent, but may not have been billed.
 *
 * The *allowance* is what the run may spend without asking. The protocol calls it a share. `#total` is the spent
 * amount plus the open reservations. A *unit* is dollars (in millionths) or model tokens.
 */

import { setTimeout as sleep } from "node:timers/promises";
import { create } from "@bufbuild/protobuf";
import { AMOUNT_MAX, type Amount, type Cost, nothingOf, perUnit, toAmount, UNITS } from "../base/amounts.js";
import { now } from "../base/clock.js";
import { type Duration, toMs } from "../base/durations.js";
import {
  AgentClosed,
  Indefinite,
  InvalidArgument,
  OverBudget,
  RunEnded,
  SessionLost,
  Unavailable,
} from "../base/errors.js";
import { BudgetService, type ExtendShareResponse } from "../base/generated/tenure/v1/budget_pb.js";
import { type Cost as CostMessage, CostSchema, type Share, ShareSchema } from "../base/generated/tenure/v1/job_pb.js";
import { withAny } from "../base/signals.js";
import { beforeRequest } from "../session/records/observed-requests.js";
import { BudgetQueue } from "./budget-queue.js";
import { Claim } from "./claims.js";
import type { RunContext } from "./context.js";
import { currentRun } from "./current.js";
import type { CostReport, Costs } from "./extensions.js";
import type { Entry } from "./reporting/call-log.js";

const WAIT_MS = 30_000;
const CAUSES_MAX = 64;
const REPORT_INTERVAL_MS = 1_000;
/** A cluster without budgets rejects every report. */
const REJECTED_PAUSE_MS = 60_000;
/** The cluster may notice the loss of a run later than this process does, so settling takes several tries. */
const SETTLE_AFTER_MS = [0, 5_000, 30_000];
/** The causes of an unconfirmed cost with which the call has not failed. */
const ANSWERED = ["no_usage", "background"];

/** The highest cost of one call, for `run.reserve`. */
export interface ReserveOptions extends Cost {
  /**
   * The time to wait for a budget that only other reservations fill. The default is 30 s, which is extended while the
   * run's other calls hold reservations, up to half of its remaining time.
   */
  wait?: Duration;
  signal?: AbortSignal;
}

/**
 * The highest cost of one call. If it is disposed of before it is settled or freed, all of it counts as unconfirmed,
 * unless its block has got no further than a wait for `agent.limit`.
 */
export interface Reservation extends AsyncDisposable {
  /** Counts the real cost, and frees the rest. In a unit that is left out, the reserved amount counts as unconfirmed. */
  settle(cost: Cost): void;
  /** Frees the reservation of a call that is known not to have been processed. */
  free(): void;
  /** Counts the whole reservation as unconfirmed, unless it has already ended. */
  doubt(): void;
}

export class Account implements Costs {
  /** Whether a step or an effect has returned its stored result. */
  hasReplayed = false;
  hasReplayedPoll = false;
  /** Whether the function of a step or an effect has been called. */
  hasPerformed = false;
  readonly #context: RunContext;
  readonly #finished = new AbortController();
  readonly #unsubscribe: () => void;
  readonly #spent = perUnit(() => 0);
  /** The sum of the reservations that have not ended. */
  readonly #reserved = perUnit(() => 0);
  readonly #unconfirmed = perUnit(() => 0);
  /** The number of calls with an unconfirmed cost, by the code of their `CostCause`. */
  readonly #causes = new Map<string, number>();
  /** The units in which the handler has stated a cost. */
  readonly #statedUnits = new Set<keyof Amount>();
  /** The total without failed calls, which the next attempt need not repeat. */
  readonly #spentOnAnswers = perUnit(() => 0);
  /** The part of that which it need not repeat either: see `checkpointed` and `saving`. */
  #spentOnStored = perUnit(() => 0);
  /** By the key of their step or effect. */
  readonly #costOfFailedTries = new Map<string, Amount>();
  /** The cost of the answers that each step or effect has got. */
  readonly #costOfAnswers = new WeakMap<Entry, Amount>();
  readonly #queue = new BudgetQueue({
    tryTake: (claim) => this.#tryTake(claim),
    // Only one request is sent at a time. The answer to the open request may already raise the allowance.
    ask: ({ amount }) =>
      this.#inFlight?.then(() => undefined) ?? this.#startRequest(this.#total(amount), { extend: true }),
    hasReservations: () => UNITS.some((unit) => this.#reserved[unit] > 0),
  });
  #allowance: Share;
  /** The total and the version of the allowance in the last report that the cluster has answered. */
  #lastReport = { spent: perUnit(() => 0), version: 0n };
  /** Set if the last report found a budget exhausted. */
  #rejection?: { answer: ExtendShareResponse; total: Amount };
  #inFlight?: Promise<unknown>;
  #timer?: NodeJS.Timeout;
  #isReporting = false;
  #hasWarned = false;
  #finalReport?: CostReport;

  constructor(context: RunContext) {
    const { message, session } = context;
    this.#context = context;
    this.#allowance = message.share ?? create(ShareSchema);
    const adoptOwnShare = (runs: { runId: string; share?: Share }[]): void => {
      const share = runs.find((run) => run.runId === message.runId)?.share;
      if (share?.version) this.#adoptAllowance(share);
    };
    this.#unsubscribe = session.subscribe((event) => {
      if (event.case === "attached") adoptOwnShare(event.value.runs);
      else if (event.case === "shareChanged") adoptOwnShare([event.value]);
    });
    context.waits.stopped.addEventListener("abort", () => this.#queue.wake());
    this.#scheduleReport();
  }

  get spent(): Required<Cost> {
    return { usd: this.#spent.micros / 1e6, tokens: this.#spent.tokens };
  }

  /** True if a budget or the job's own cap limits dollars, and the job is not declared free. */
  get capsDollars(): boolean {
    return this.#allowance.usdMicros !== undefined && !this.#allowance.free;
  }

  get hasSpentOrReserved(): boolean {
    return UNITS.some((unit) => this.#total()[unit] > 0);
  }

  get hasPaidForFailure(): boolean {
    return UNITS.some((unit) => this.#spent[unit] > this.#spentOnAnswers[unit]);
  }

  /** Aborts when the final cost is taken. */
  get finished(): AbortSignal {
    return this.#finished.signal;
  }

  /** Reserves the highest cost of a call. Rejects with `OverBudget` if it does not fit. */
  async reserve(options: ReserveOptions): Promise<Reservation> {
    const reserved = toAmount(options, { wait: "any", signal: "signal" });
    const waitMs = options.wait == null ? undefined : toMs(options.wait, "wait");
    const entry = this.#context.callLog.current;
    const caller = currentRun.getStore();
    const site = {};
    Error.captureStackTrace(site, Account.prototype.reserve);
    const claim = new Claim(reserved, caller?.claim, site);
    if (caller) currentRun.enterWith({ ...caller, claim });
    await beforeRequest(() => this.take(claim, waitMs, options.signal));
    claim.handOut();
    let open = true;
    const end = (known: Partial<Amount>, cause?: string): void => {
      if (!open) throw new InvalidArgument("this reservation has already ended. Add further cost with run.spend()");
      open = false;
      this.release(claim, known, {}, entry, cause);
    };
    const doubt = (cause: string): void => {
      if (open) end({}, cause);
    };
    const free = (): void => end(nothingOf(reserved));
    const settle = (cost: Cost): void => end(toAmount(cost));
    const dispose = async (): Promise<void> => (open && claim.isUnused ? free() : doubt("unsettled"));
    return { settle, free, doubt: () => doubt("error"), [Symbol.asyncDispose]: dispose };
  }

  /** Counts a cost that had no reservation. Then throws `OverBudget` if a budget is known to be exhausted. */
  spend(cost: Cost): void {
    this.release(undefined, toAmount(cost));
    const rejection = this.#rejection;
    const total = this.#total();
    if (!rejection) return;
    // The total falls when a reservation ends below its amount. The budget may then suffice again.
    const isStillExhausted = UNITS.every((unit) => total[unit] >= rejection.total[unit]);
    if (isStillExhausted) throw this.#overBudget(rejection.answer, currentRun.getStore()?.claim?.openBlocks ?? []);
  }

  /** Sets the amount aside, and first asks for a larger allowance if necessary. Only a default wait is extended. */
  async take(claim: Claim, waitMs: number | undefined, cancel?: AbortSignal): Promise<void> {
    const { waits, callLog, signal } = this.#context;
    cancel?.throwIfAborted();
    waits.throwIfClosing();
    if (this.#tryTake(claim)) return;

    const patience = waits.startPatience();
    const entry = callLog.current;
    // Behind other runs, a deferral frees the slot. It costs nothing unless a step has already paid for a call.
    const hasPaid = () => !claim.enclosing.length && [...callLog.running].some((each) => this.#costOfAnswers.has(each));
    const wait = {
      claim,
      until: now() + Math.min(waitMs ?? WAIT_MS, patience.leftMs()),
      isExtended: (isHeldByOthers = false) =>
        waitMs === undefined && patience.lasts() && (waits.mayFreeBudgetFor(claim) || (isHeldByOthers && hasPaid())),
      toError: (answer: ExtendShareResponse) => this.#overBudget(answer, [claim, ...claim.enclosing], entry),
    };
    try {
      const join = (any: AbortController) => this.#queue.join({ ...wait, signal: any.signal });
      await waits.queued("budget", () => withAny([signal, this.finished, cancel], join));
    } catch (error) {
      if (error instanceof OverBudget && waitMs === undefined && now() >= wait.until) waits.noteGivingUp();
      throw error;
    }
    try {
      waits.throwIfClosing();
    } catch (error) {
      this.free(claim);
      throw error;
    }
  }

  #tryTake(claim: Claim): boolean {
    const { amount } = claim;
    this.#context.throwIfEnded();
    this.finished.throwIfAborted();
    for (const unit of UNITS) if (amount[unit] !== undefined) this.#statedUnits.add(unit);
    if (!this.#fitsAllowance(this.#total(amount))) return false;
    for (const unit of UNITS) this.#reserved[unit] += amount[unit] ?? 0;
    this.#context.waits.claims.add(claim);
    this.#context.waits.noteProgress();
    return true;
  }

  /** Ends the reservation of a call that was not sent. */
  free(claim: Claim): void {
    this.release(claim, nothingOf(claim.amount));
  }

  /**
   * Ends a reservation, and counts the `known` cost as spent. For a unit that `known` lacks, the larger of the claim
   * and `atLeast` counts instead, as unconfirmed for this `cause`.
   */
  release(
    claim: Claim | undefined,
    known: Partial<Amount>,
    atLeast: Partial<Amount> = {},
    entry = this.#context.callLog.current,
    cause = "no_usage",
  ): void {
    if (claim?.state === "ended") return; // `finish` has freed it.
    const reserved = claim?.amount ?? {};
    const isUnconfirmed = UNITS.some((unit) => known[unit] === undefined && (reserved[unit] || atLeast[unit]));
    if (isUnconfirmed) this.#countCause(cause);
    for (const unit of UNITS) {
      const cost = known[unit] ?? Math.max(reserved[unit] ?? 0, atLeast[unit] ?? 0);
      this.#reserved[unit] -= reserved[unit] ?? 0;
      this.#spent[unit] += cost;
      const wasAnswered = known[unit] !== undefined || ANSWERED.includes(cause);
      if (wasAnswered && cost) this.#countAnswer(entry, unit, cost);
      entry.charge(unit, cost);
      if (known[unit] === undefined) this.#unconfirmed[unit] += cost;
      else this.#statedUnits.add(unit);
    }
    this.#scheduleReport();
    if (!claim) return;
    claim.state = "ended";
    this.#context.waits.claims.delete(claim);
    this.#queue.wake();
  }

  #countAnswer({ storingCall }: Entry, unit: keyof Amount, cost: number): void {
    this.#spentOnAnswers[unit] += cost;
    if (!storingCall) return;
    const sum = this.#costOfAnswers.get(storingCall) ?? perUnit(() => 0);
    sum[unit] += cost;
    this.#costOfAnswers.set(storingCall, sum);
    this.#context.waits.notePaid(storingCall);
  }

  noteNotStarted(): void {
    this.release(undefined, { micros: 0, tokens: 0 });
  }

  /** Notes that the next attempt need not spend again what has been spent so far. */
  checkpointed(): void {
    this.#spentOnStored = { ...this.#spentOnAnswers };
    this.#costOfFailedTries.clear();
  }

  /**
   * Runs one try of a step or an effect. After a success, its cost counts as `#spentOnStored`, because the next
   * attempt replays the result. The cost of a failure counts there only once another try has started.
   */
  async saving<T>(key: string, work: () => Promise<T>): Promise<T> {
    // This try supersedes an earlier one that failed, so the next attempt will not repeat that one.
    this.#countAsStored(this.#costOfFailedTries.get(key));
    this.#costOfFailedTries.delete(key);
    const before = { ...this.#spentOnAnswers };
    const cost = (): Amount => perUnit((unit) => this.#spentOnAnswers[unit] - before[unit]);
    try {
      const result = await work();
      this.#countAsStored(cost());
      return result;
    } catch (error) {
      this.#costOfFailedTries.set(key, cost());
      throw error;
    }
  }

  #countAsStored(cost: Amount | undefined): void {
    // Concurrent steps see each other's costs, so the sum is limited to the total.
    this.#spentOnStored = perUnit((unit) =>
      Math.min(this.#spentOnStored[unit] + (cost?.[unit] ?? 0), this.#spentOnAnswers[unit]),
    );
  }

  /** Closes the account, and returns the final cost. Open reservations count as unconfirmed, unless unsent. */
  finish(hasSucceeded = false): CostReport {
    if (this.#finalReport) return this.#finalReport;
    const { message } = this.#context;
    this.#finished.abort(new RunEnded(`run ${message.runId} of ${message.job} has ended`, { reason: "RUN_NOT_FOUND" }));
    this.#unsubscribe();
    clearTimeout(this.#timer);
    for (const claim of this.#context.waits.claims) if (claim.isUnused) this.free(claim);

    const total = this.#total();
    const inDoubt = perUnit((unit) => this.#unconfirmed[unit] + this.#reserved[unit]);
    if (UNITS.some((unit) => this.#reserved[unit])) this.#countCause("unsettled");
    if (total.micros || total.tokens) this.#assumeUnreported(total, inDoubt);
    // For an empty report, the cluster charges its estimate. An attempt that has only replayed reports 0 instead,
    // unless it has succeeded: a job that never states a cost must still be charged once.
    const isFreeReplay = this.hasReplayed && !this.hasPerformed && !hasSucceeded;
    this.#finalReport = this.#statedUnits.size || isFreeReplay ? this.#toReport(total, inDoubt) : {};
    return this.#finalReport;
  }

  /** Fills in the estimate for each unit that has a budget, and in which the handler has stated no cost. */
  #assumeUnreported(total: Amount, inDoubt: Amount): void {
    const { message, log } = this.#context;
    const guesses = [this.#allowance.reserved, this.#allowance.fallback, message.share?.fallback].map(fromMessage);
    for (const unit of UNITS) {
      // The largest candidate, so that the cost is not understated. It is infinite if no budget limits the unit.
      const assumed = Math.max(this.#allowedAmount()[unit], ...guesses.map((guess) => guess[unit]));
      if (this.#statedUnits.has(unit) || assumed === 0 || assumed === Infinity) continue;
      total[unit] = assumed;
      inDoubt[unit] = assumed;
      this.#countCause("unreported");
      const name = unit === "micros" ? "usd" : "tokens";
      log.warn(`job ${message.job} has a budget in ${name} and reports none, so its estimate counts. Pass ${name}`);
    }
  }

  /** Reports the cost of a lost run, whose whole allowance would otherwise count as spent. Never rejects. */
  async settleLost(): Promise<void> {
    const { connection, session, message, log } = this.#context;
    const request = { runId: message.runId, sessionId: session.id, ...this.finish() };
    // A run that continues earlier work and states no cost reports 0, so that the estimate is not charged twice.
    if (this.hasReplayed) request.spent ??= create(CostSchema);
    const hadAllowance = message.share || this.#allowance.version;
    if (!request.spent || !hadAllowance) return;

    for (const pauseMs of SETTLE_AFTER_MS) {
      if (pauseMs) await sleep(pauseMs, undefined, { ref: false });
      try {
        await connection.unary(BudgetService.method.settleRun, request);
        return;
      } catch (error) {
        log.info(`the cost of the lost run ${message.runId} of ${message.job} is not settled: ${error}`);
        if (error instanceof AgentClosed) return;
      }
    }
  }

  /** Counts one more call whose cost is unconfirmed for this cause. */
  #countCause(cause: string): void {
    this.#causes.set(cause, (this.#causes.get(cause) ?? 0) + 1);
  }

  /** Returns the allowance. A unit that no budget limits is infinite. */
  #allowedAmount(): Amount {
    return {
      micros: Number(this.#allowance.usdMicros ?? Infinity),
      tokens: Number(this.#allowance.tokens ?? Infinity),
    };
  }

  #total(more: Partial<Amount> = {}): Amount {
    return perUnit((unit) => this.#spent[unit] + this.#reserved[unit] + (more[unit] ?? 0));
  }

  #fitsAllowance(total: Amount): boolean {
    return UNITS.every((unit) => total[unit] <= this.#allowedAmount()[unit]);
  }

  #toReport(spent: Amount, inDoubt: Amount): CostReport {
    if (!inDoubt.micros && !inDoubt.tokens) return { spent: toMessage(spent) };
    const causes = [...this.#causes].slice(0, CAUSES_MAX).map(([code, count]) => ({ code, count: BigInt(count) }));
    return { spent: toMessage(spent), inDoubt: toMessage(inDoubt, causes) };
  }

  /** Returns how much the next attempt needs to get past the call `entry`, which holds `claims` at the same time. */
  #neededFor(claims: Claim[], entry: Entry, unit: keyof Amount): number {
    const { waits, callLog } = this.#context;
    const own = claims.reduce((sum, each) => sum + (each.amount[unit] ?? 0), 0);
    // The call may have been made while reading one of these streams.
    const streams = [...waits.claims].filter((each) => each.isUnread).map((each) => each.amount[unit] ?? 0);
    // Answers without a stored result are paid for again. The other running steps will still store theirs.
    let repeated = this.#spentOnAnswers[unit] - this.#spentOnStored[unit];
    for (const other of callLog.running) {
      if (other !== entry && !entry.isInside(other)) repeated -= this.#costOfAnswers.get(other)?.[unit] ?? 0;
    }
    return own + Math.max(0, ...streams) + Math.max(repeated, 0);
  }

  #overBudget(answer: ExtendShareResponse, claims: Claim[], entry = this.#context.callLog.current): OverBudget {
    const needed = toMessage(perUnit((unit) => this.#neededFor(claims, entry, unit)));
    const facts = {
      budget: answer.refusedBy,
      new_window_wall_ms: String(answer.newWindowWallMs),
      needed_usd_micros: String(needed.usdMicros),
      needed_tokens: String(needed.tokens),
    };
    return new OverBudget(answer.explanation, { reason: "OVER_BUDGET", facts });
  }

  /** Takes the cluster's allowance, unless it is outdated. A newer version ends an earlier rejection. */
  #adoptAllowance(share: Share): void {
    if (share.version < this.#allowance.version) return;
    if (share.version > this.#allowance.version) this.#rejection = undefined;
    this.#allowance = share;
    this.#scheduleReport();
  }

  /** Reports the total, and states the `needed` allowance. Callers first wait until `#inFlight` is unset. */
  #startRequest(needed: Amount, { extend }: { extend: boolean }): Promise<ExtendShareResponse> {
    const answer = this.#sendRequest(needed, extend).finally(() => {
      this.#inFlight = undefined;
    });
    this.#inFlight = answer.catch(() => {});
    return answer;
  }

  /** Sends one report, and adopts the allowance in its answer. With `extend`, it also asks for a spare amount. */
  async #sendRequest(needed: Amount, extend: boolean): Promise<ExtendShareResponse> {
    const { message, session } = this.#context;
    const spent = { ...this.#spent };
    const total = this.#total();
    const { version, reserved } = this.#allowance;
    // In a unit that the handler has not reported, all that the cluster has reserved counts as in use.
    const inUse = perUnit((unit) => (this.#statedUnits.has(unit) ? total[unit] : fromMessage(reserved)[unit]));
    // Naming the version lets the cluster take back the unused part of an allowance that it has withdrawn.
    const acknowledgement = version ? { shareVersion: version, inUse: toMessage(inUse) } : {};
    const request = {
      runId: message.runId,
      token: message.token,
      needed: toMessage(needed),
      wanted: extend ? toMessage(perUnit((unit) => 2 * needed[unit])) : undefined,
      ...this.#toReport(spent, this.#unconfirmed),
      ...acknowledgement,
    };
    const answer = await session.call("extendShare", request, { signal: this.#finished.signal });
    this.#lastReport = { spent, version };
    this.#adoptAllowance(answer.share ?? create(ShareSchema));
    if (extend && !answer.refusedBy) this.#rejection = undefined;
    return answer;
  }

  /** Returns whether the allowance is exceeded, or has a new version that no report has acknowledged. */
  #isUrgent(): boolean {
    return !this.#fitsAllowance(this.#total()) || this.#lastReport.version < this.#allowance.version;
  }

  #needsReport(): boolean {
    const changed = UNITS.some((unit) => this.#spent[unit] !== this.#lastReport.spent[unit]);
    return !this.#finished.signal.aborted && (changed || this.#isUrgent());
  }

  /** Starts reporting after a second, or at once if the allowance is exceeded or has changed. */
  #scheduleReport(): void {
    if (this.#isReporting || !this.#needsReport()) return;
    if (this.#timer && !this.#isUrgent()) return;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => void this.#keepReporting(), this.#isUrgent() ? 0 : REPORT_INTERVAL_MS).unref();
  }

  /** Reports once a second, for as long as the total changes or exceeds the allowance. */
  async #keepReporting(): Promise<void> {
    const { message, log } = this.#context;
    const run = `run ${message.runId} of ${message.job}`;
    this.#timer = undefined;
    this.#isReporting = true;
    for (;;) {
      while (this.#inFlight) await this.#inFlight;
      if (!this.#needsReport()) break;
      let pauseMs = REPORT_INTERVAL_MS;
      const total = this.#total();
      const overdrawn = !this.#fitsAllowance(total);
      // An overdrawn run asks for 1 more, so that a rejection shows that the budget is exhausted.
      const needed = perUnit((unit) => total[unit] + (overdrawn && total[unit] ? 1 : 0));
      try {
        const answer = await this.#startRequest(needed, { extend: overdrawn });
        // A budget that only other runs' reservations fill is not exhausted, so `spend` must not throw for it.
        if (answer.refusedBy) this.#rejection = answer.heldByOthers ? undefined : { answer, total };
      } catch (error) {
        // `#isReporting` stays set, because the cluster would reject every further report.
        if ([RunEnded, SessionLost, AgentClosed].some((kind) => error instanceof kind)) return;
        const isUnanswered = error instanceof Unavailable || error instanceof Indefinite;
        if (!isUnanswered) {
          log.info(`the cost report of ${run} was rejected: ${error}`);
          pauseMs = REJECTED_PAUSE_MS;
        } else if (overdrawn && !this.#hasWarned) {
          this.#hasWarned = true;
          log.warn(`${run} has exceeded its allowance and cannot report that, so it may exceed a budget: ${error}`);
        }
      }
      await sleep(pauseMs, undefined, { signal: this.#finished.signal, ref: false }).catch(() => {});
    }
    this.#isReporting = false;
  }
}

function toMessage({ micros, tokens }: Amount, causes: { code: string; count: bigint }[] = []): CostMessage {
  const clamp = (amount: number): bigint => BigInt(Math.min(amount, AMOUNT_MAX));
  return create(CostSchema, { usdMicros: clamp(micros), tokens: clamp(tokens), causes });
}

function fromMessage(cost?: CostMessage): Amount {
  return { micros: Number(cost?.usdMicros ?? 0), tokens: Number(cost?.tokens ?? 0) };
}
