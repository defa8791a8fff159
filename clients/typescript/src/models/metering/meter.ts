/**
 * Turns the responses of one metered `fetch` into costs, and learns from them what later requests must reserve.
 *
 * A *surcharge* is what a call has cost beyond the highest price of its model tokens, such as the fees of searches.
 */

import { type Amount, roundUp } from "../../base/amounts.js";
import { standardError } from "../../base/log.js";
import type { MeteredRun } from "../current.js";
import { entries, fields } from "../providers/json.js";
import { remember } from "../providers/recent.js";
import { isPlain, unpricedInResponse, unpricedWarning } from "./fees.js";
import { costOf, highestCost, type Pricing } from "./prices.js";
import { imageModelOf, type ModelRequest } from "./requests.js";
import { ID_MAX, type ResponseReader } from "./responses.js";
import { readUsage } from "./usage.js";

const WARNINGS_MAX = 1_000;
/** A surcharge expires, because one that no longer fits into a cap would otherwise stop a job for good. */
const SURCHARGE_MS = 3_600_000;

export class Meter {
  /** The model tokens of recent responses and their items, to which a later request can refer by ID. */
  readonly sizes = new Map<unknown, number>();
  /** The most that a recent call has cost beyond the highest price of its model tokens, by the kind of call. */
  readonly #surcharges = new Map<string, { micros: number; until: number }>();
  readonly #warned = new Set<string>();

  warnOnce(run: MeteredRun | undefined, text: string): void {
    if (this.#warned.has(text) || this.#warned.size >= WARNINGS_MAX) return;
    this.#warned.add(text);
    (run?.context.log ?? standardError).warn(text);
  }

  /** Returns the millionths of a dollar to reserve, or undefined if the model has no price. */
  estimate(run: MeteredRun, request: ModelRequest, pricing: Pricing): number | undefined {
    const cost = highestCost(request, pricing);
    return cost === undefined ? undefined : roundUp(cost + this.#surcharge(kindOfCall(run, request)));
  }

  /** Returns the cost that a response has confirmed, and its least cost. A fetched response has no `request`. */
  measure(run: MeteredRun, reader: ResponseReader, pricing: Pricing, request?: ModelRequest) {
    const { answer, hasFullUsage, reportedMicros } = reader;
    const unpriced = [...(request?.unpriced ?? [])];
    let cost: Partial<Amount> = {};
    try {
      if (answer) cost = this.#priceUsage(reader, pricing, unpriced, request);
    } catch (error) {
      const problem = `the usage of a response cannot be read, so its reservation counts: ${fields(error).message}`;
      this.warnOnce(run, problem);
    }

    // If the provider reports its own charge, the higher amount counts. A charge of 0 counts only with a token count.
    const isReportedFree = reportedMicros === 0 && Boolean(cost.tokens);
    if (reportedMicros || isReportedFree) cost.micros = Math.max(cost.micros ?? 0, roundUp(reportedMicros ?? 0));
    // Without such a charge, the unpriced parts are missing from the cost.
    if (reportedMicros === undefined && run.account.capsDollars) {
      for (const name of unpriced) this.warnOnce(run, unpricedWarning(name));
    }
    if (request && cost.micros) this.#learnSurcharge(run, request, pricing, cost.micros);
    return { known: hasFullUsage ? cost : {}, atLeast: cost };
  }

  /** Returns the cost of a response's usage, and remembers its size. Adds what has no price to `unpriced`. */
  #priceUsage(reader: ResponseReader, pricing: Pricing, unpriced: string[], request?: ModelRequest): Partial<Amount> {
    const { answer = {}, hasFullUsage } = reader;
    const calls = readUsage(answer, imageModelOf(answer) ?? request?.imageModel);
    const model = request?.model ?? String(answer.model);
    const tokens = calls.reduce((sum, call) => sum + call.input + call.output + call.unexplained, 0);
    // One call without a price makes the sum NaN.
    const micros = calls.reduce((sum, call) => sum + (costOf(call, model, pricing, unpriced) ?? Number.NaN), 0);

    unpriced.push(...unpricedInResponse(answer));
    // `costOf` checks only a tier that the response states.
    if (request && !isPlain(request.tier) && !calls[0]?.context.service_tier) {
      unpriced.push(`service_tier ${JSON.stringify(request.tier)}`);
    }
    if (Number.isNaN(micros)) unpriced.push(`the model ${model}`);

    if (hasFullUsage) {
      this.#rememberSize(answer.id, tokens);
      // No usage is reported for a single item, so the whole output is its bound.
      const itemTokens = calls[0]?.output || tokens;
      for (const item of entries(answer.output)) this.#rememberSize(item.id, itemTokens);
    }
    // Some servers fill in zeros for a usage that they do not know.
    if (!tokens) return {};
    return { micros: Number.isNaN(micros) ? undefined : roundUp(micros), tokens };
  }

  #rememberSize(id: unknown, tokens: number): void {
    if (typeof id === "string" && id.length <= ID_MAX) remember(this.sizes, id, tokens);
  }

  /** Keeps the highest recent cost beyond a request's bound, so that later calls of its kind reserve that too. */
  #learnSurcharge(run: MeteredRun, request: ModelRequest, pricing: Pricing, counted: number): void {
    const bound = highestCost(request, pricing) ?? counted; // A model without a price has no surcharge.
    const micros = counted - roundUp(bound);
    const kind = kindOfCall(run, request);
    if (micros <= 0 || micros < this.#surcharge(kind)) return;
    remember(this.#surcharges, kind, { micros, until: performance.now() + SURCHARGE_MS });
  }

  #surcharge(kind: string): number {
    const known = this.#surcharges.get(kind);
    return known && known.until > performance.now() ? known.micros : 0;
  }
}

function kindOfCall({ context }: MeteredRun, { model, hosted, unpriced }: ModelRequest): string {
  return [context.message.job, model, ...hosted, ...unpriced].join("\n").slice(0, 1_000);
}
