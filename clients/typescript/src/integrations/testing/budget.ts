/** A budget in memory, as `setBudget` defines it: each unit has at most one cap, whose windows follow UTC. */

import { type BudgetSpec, BudgetUnit, BudgetWindow } from "../../base/generated/tenure/v1/budget_pb.js";
import type { History } from "./history.js";
import type { Amounts } from "./run-cap.js";

const RECENT_MAX = 8;

export class Budget {
  /** The reservation of each active run. */
  readonly #reserved = new Map<History, Amounts>();
  readonly #charges: { atMs: number; job: string; hasSucceeded: boolean; cost: Amounts }[] = [];

  constructor(public spec: BudgetSpec) {}

  /** Returns the use of each cap. The reservation of `without` is not deducted. */
  uses(without?: History) {
    const reserved = [...this.#reserved].filter(([each]) => each !== without).map(([, amounts]) => amounts);
    return this.spec.caps.map((cap) => {
      const unit: keyof Amounts = cap.unit === BudgetUnit.TOKENS ? "tokens" : "usdMicros";
      const costs = this.#charges.filter((each) => each.atMs >= windowStartMs(cap.window, 0)).map((each) => each.cost);
      const spent = sum(costs, unit);
      const left = max(cap.amount - spent - sum(reserved, unit), 0n);
      return { unit, cap, spent, left, endsWallMs: BigInt(windowStartMs(cap.window, 1)) };
    });
  }

  /** Reserves the estimated cost of the next attempt, or returns false if less is left. */
  admit(history: History, needed?: Amounts): boolean {
    const successes = this.#charges.filter((each) => each.hasSucceeded && each.job === history.run.job);
    const recent = successes.slice(-RECENT_MAX).map((each) => each.cost);
    const ownCaps = { usdMicros: history.spec.maxCostMicros ?? 0n, tokens: history.spec.maxTokens ?? 0n };
    const amounts = { usdMicros: 0n, tokens: 0n };
    for (const { unit, cap } of this.uses()) {
      const estimate = recent.length ? sum(recent, unit) / BigInt(recent.length) : cap.amount / 100n;
      amounts[unit] = max(min(min(estimate, cap.amount), ownCaps[unit] || estimate), needed?.[unit] || 1n);
    }
    return this.reserve(history, amounts);
  }

  /** Raises a run's reservation to `needed`, or returns false if less is left. */
  reserve(history: History, needed: Amounts): boolean {
    const held = { usdMicros: 0n, tokens: 0n, ...this.#reserved.get(history) };
    for (const { unit, left } of this.uses(history)) {
      if (needed[unit] > max(left, held[unit])) return false;
      held[unit] = max(held[unit], needed[unit]);
    }
    this.#reserved.set(history, held);
    return true;
  }

  /** Returns whether `needed` would fit once the other runs have given back their reservations. */
  couldFit(needed: Amounts): boolean {
    return this.uses().every(({ unit, cap, spent }) => needed[unit] <= cap.amount - spent);
  }

  /** Replaces a run's reservation with its real cost. */
  charge(history: History, cost: Amounts): void {
    this.#reserved.delete(history);
    this.#charges.push({ atMs: Date.now(), job: history.run.job, hasSucceeded: history.outcome === "succeeded", cost });
  }
}

const max = (a: bigint, b: bigint) => (a > b ? a : b);
const min = (a: bigint, b: bigint) => (a < b ? a : b);
export const sum = (all: Amounts[], unit: keyof Amounts) => all.reduce((total, each) => total + each[unit], 0n);

function windowStartMs(window: BudgetWindow, ahead: number): number {
  const now = new Date();
  if (window === BudgetWindow.MONTH) return Date.UTC(now.getUTCFullYear(), now.getUTCMonth() + ahead);
  const lengthMs = window === BudgetWindow.DAY ? 86_400_000 : 3_600_000;
  return (Math.floor(now.getTime() / lengthMs) + ahead) * lengthMs;
}
