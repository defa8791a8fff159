/** A job's own cap (`maxCost`, `maxTokens`) in memory. All attempts of an occurrence share it. */

import { create } from "@bufbuild/protobuf";
import type { ExtendShareRequest } from "../../base/generated/tenure/v1/budget_pb.js";
import { type Cost, type JobSpec, type Share, ShareSchema } from "../../base/generated/tenure/v1/job_pb.js";

const UNITS = ["usdMicros", "tokens"] as const;
const FIELDS = { usdMicros: "max_cost_micros", tokens: "max_tokens" };
const OPTIONS = { usdMicros: "maxCost", tokens: "maxTokens" };
type Unit = (typeof UNITS)[number];
export type Amounts = Record<Unit, bigint>;

export class RunCap {
  /** True if the cap denied the current attempt's last request for a larger allowance. */
  reached = false;
  /** The budget that the current attempt also counts against. */
  budget?: { name: string; units: Unit[]; reserve(needed: Amounts): boolean; couldFit(needed: Amounts): boolean };
  readonly #cappedUnits: Unit[];
  /** The rest of the cap when the current attempt started. */
  readonly #leftAtStart: Record<Unit, bigint>;
  /** The most that the current attempt may have spent. */
  readonly #attemptCost = { usdMicros: 0n, tokens: 0n };
  #share = create(ShareSchema);

  constructor(spec: JobSpec) {
    this.#leftAtStart = { usdMicros: spec.maxCostMicros ?? 0n, tokens: spec.maxTokens ?? 0n };
    this.#cappedUnits = UNITS.filter((unit) => this.#leftAtStart[unit] > 0n);
  }

  /** The error for the occurrence if nothing of the cap is left, or "". */
  get error(): string {
    const unit = this.#cappedUnits.find((each) => this.#leftAtStart[each] <= this.#attemptCost[each]);
    return unit ? describe(unit) : "";
  }

  get attemptCost(): Amounts {
    return { ...this.#attemptCost };
  }

  get #limitedUnits(): Unit[] {
    return [...this.#cappedUnits, ...(this.budget?.units ?? [])];
  }

  /** Returns the first allowance. It is 0, so that each reservation is seen, and counts if the attempt is lost. */
  startAttempt(): Share | undefined {
    this.reached = false;
    this.#share = create(ShareSchema);
    for (const unit of UNITS) {
      this.#leftAtStart[unit] -= this.#attemptCost[unit];
      this.#attemptCost[unit] = 0n;
      if (this.#limitedUnits.includes(unit)) this.#share[unit] = 0n;
    }
    return this.#limitedUnits.length ? { ...this.#share } : undefined;
  }

  /** Raises the allowance to the needed amount, or rejects that if it exceeds the rest of the cap. */
  extend({ spent, needed }: ExtendShareRequest): {
    share: Share;
    refusedBy?: string;
    explanation?: string;
    heldByOthers?: boolean;
  } {
    this.#raiseAttemptCostTo(spent);
    const over = this.#cappedUnits.find((unit) => needed && needed[unit] > this.#leftAtStart[unit]);
    if (over) {
      this.reached = true;
      return { share: { ...this.#share }, refusedBy: FIELDS[over], explanation: describe(over) };
    }
    if (needed && this.budget && !this.budget.reserve(needed)) {
      const { name } = this.budget;
      const heldByOthers = this.budget.couldFit(needed);
      return { share: { ...this.#share }, refusedBy: name, heldByOthers, explanation: `budget ${name} is exhausted` };
    }
    this.#raiseAttemptCostTo(needed);
    for (const unit of this.#limitedUnits) {
      if (!needed || needed[unit] <= (this.#share[unit] ?? 0n)) continue;
      this.#share[unit] = needed[unit];
      this.reached = false;
    }
    return { share: { ...this.#share } };
  }

  /** Records the real cost of the attempt. */
  settle(spent: Cost): void {
    for (const unit of UNITS) this.#attemptCost[unit] = spent[unit];
  }

  #raiseAttemptCostTo(amount?: Cost): void {
    for (const unit of UNITS)
      if (amount && amount[unit] > this.#attemptCost[unit]) this.#attemptCost[unit] = amount[unit];
  }
}

function describe(unit: Unit): string {
  return `the occurrence has reached the job's ${OPTIONS[unit]}. Raise ${OPTIONS[unit]}, then retry the occurrence`;
}
