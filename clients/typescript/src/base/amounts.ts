/** Costs in dollars and model tokens, and the checks of what users pass for them. */

import { checkOptions, type OptionType, wrongValue } from "./arguments.js";

/** The largest amount that the cluster accepts. It is a safe integer. */
export const AMOUNT_MAX = 1e15;

/** A cost in dollars and model tokens. A unit that is omitted is unknown, which differs from 0. */
export interface Cost {
  usd?: number;
  tokens?: number;
}

/** A cost in whole millionths of a dollar and model tokens. */
export interface Amount {
  micros: number;
  tokens: number;
}

export const UNITS = ["micros", "tokens"] as const;

export function perUnit(amount: (unit: keyof Amount) => number): Amount {
  return { micros: amount("micros"), tokens: amount("tokens") };
}

/** Returns the cost of a call that was not processed. It leaves out the same units as `reserved`. */
export function nothingOf(reserved: Partial<Amount>): Partial<Amount> {
  return {
    micros: reserved.micros === undefined ? undefined : 0,
    tokens: reserved.tokens === undefined ? undefined : 0,
  };
}

/** Rounds up, so that tiny calls are not free, but ignores floating-point noise. */
export function roundUp(micros: number): number {
  return Math.min(Math.ceil(micros * (1 - 1e-15)), AMOUNT_MAX);
}

export function checkDollars(usd: unknown, field: string): number {
  if (typeof usd === "number" && usd >= 0 && usd * 1e6 <= AMOUNT_MAX) return usd;
  throw wrongValue(field, "a number of dollars from 0 to a billion, such as 0.05", usd);
}

export function checkTokens(tokens: unknown, field: string): number {
  if (typeof tokens === "number" && Number.isInteger(tokens) && tokens >= 0 && tokens <= AMOUNT_MAX) return tokens;
  throw wrongValue(field, "a whole number from 0 to 10^15", tokens);
}

/** Validates a user's cost. `others` are the further options that it may have. */
export function toAmount(cost: Cost, others: Record<string, OptionType> = {}): Partial<Amount> {
  checkOptions(cost, "a cost", { usd: "number", tokens: "number", ...others });
  const { usd, tokens } = cost;
  if (usd === undefined && tokens === undefined)
    throw wrongValue("the cost", "an object with usd, tokens or both", cost);
  return {
    micros: usd === undefined ? undefined : roundUp(checkDollars(usd, "usd") * 1e6),
    tokens: tokens === undefined ? undefined : checkTokens(tokens, "tokens"),
  };
}
