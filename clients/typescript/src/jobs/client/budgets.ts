/** Reading, changing and deleting one budget. */

import { create } from "@bufbuild/protobuf";
import { AMOUNT_MAX } from "../../base/amounts.js";
import { checkOptions, invalid, text, wrongValue } from "../../base/arguments.js";
import { audit, CHANGE_OPTIONS, type ChangeOptions } from "../../base/audit.js";
import { NotFound } from "../../base/errors.js";
import * as pb from "../../base/generated/tenure/v1/budget_pb.js";
import type { Connection } from "../../session/connection/types.js";

/** A budget's current window. Each unit shows its first cap, or 0 in all three amounts if it has none. */
export interface BudgetInfo {
  /** The most that may be spent, including a temporary raise. */
  readonly cap: { usd: number; tokens: number };
  readonly spent: { usd: number; tokens: number };
  /** The amount that is neither spent nor reserved by active runs. */
  readonly left: { usd: number; tokens: number };
  /** The end of the first cap's window. */
  readonly resets: Date;
}

/** The options of `agent.setBudget`. A cap replaces the one with its unit and window, or else its unit's first. */
export interface BudgetOptions extends ChangeOptions {
  /** Dollars per hour, day or month, such as "5/month". */
  usd?: string;
  /** Model tokens per hour, day or month, such as "2M/day". */
  tokens?: string;
}

const UNITS = { usd: pb.BudgetUnit.USD_MICROS, tokens: pb.BudgetUnit.TOKENS };
/** The syntax of job files. */
const CAP = /^(\d{1,18}(?:\.\d{1,18})?)(?:[eE]([+-]?\d\d?))?([kKMB]?) *\/ *([a-zA-Z]+)$/;
const EXPONENTS: Record<string, number> = { k: 3, K: 3, M: 6, B: 9 };

function parseCap(unit: keyof typeof UNITS, given: string): pb.BudgetCap {
  const isMoney = unit === "usd";
  const plain = given.trim().replaceAll("_", "");
  const [, digits, exponent = 0, letter = "", per = ""] = CAP.exec(isMoney ? plain.replace(/^\$/, "") : plain) ?? [];
  // Unlike a multiplication, an exponent in the text adds no rounding error.
  const amount = Number(`${digits}e${Number(exponent) + (EXPONENTS[letter] ?? 0) + (isMoney ? 6 : 0)}`);
  const window = pb.BudgetWindow[per.toUpperCase() as keyof typeof pb.BudgetWindow];
  if (!window || !Number.isInteger(amount) || amount > AMOUNT_MAX) {
    throw wrongValue(unit, `an amount per hour, day or month, such as "${isMoney ? "0.40" : "2M"}/day"`, given);
  }
  return create(pb.BudgetCapSchema, { unit: UNITS[unit], window, amount: BigInt(amount) });
}

/** Returns the tenant's own budget. The fleet may have another of that name. */
async function findBudget(connection: Connection, given: string, signal?: AbortSignal) {
  const name = text(given, "name").normalize();
  const { budgets } = await connection.unary(pb.BudgetService.method.listBudgets, { name }, { signal });
  // An empty name lists all budgets.
  return budgets.find((each) => each.tenant && each.name === name);
}

export async function setBudget(connection: Connection, name: string, options: BudgetOptions): Promise<void> {
  checkOptions(options, "setBudget", { usd: "any", tokens: "any", ...CHANGE_OPTIONS });
  const units = (["usd", "tokens"] as const).filter((unit) => options[unit] != null);
  const caps = units.map((unit) => parseCap(unit, String(options[unit])));
  if (!caps.length) throw invalid("usd", 'a budget needs a cap: pass usd or tokens, such as usd: "5/month"');
  const { spec = create(pb.BudgetSpecSchema), source } = (await findBudget(connection, name, options.signal)) ?? {};
  for (const cap of caps) {
    const ofUnit = spec.caps.filter((each) => each.unit === cap.unit);
    const replaced = ofUnit.find((each) => each.window === cap.window) ?? ofUnit[0];
    if (replaced) Object.assign(replaced, cap);
    else spec.caps.push(cap);
  }
  const request = { name, spec, source, ...audit(options, "changed") };
  await connection.unary(pb.BudgetService.method.setBudget, request, { signal: options.signal });
}

export async function getBudget(
  connection: Connection,
  name: string,
  options: { signal?: AbortSignal } = {},
): Promise<BudgetInfo> {
  checkOptions(options, "getBudget", { signal: "signal" });
  const budget = await findBudget(connection, name, options.signal);
  const missing = `there is no budget ${JSON.stringify(name)}. Create it with setBudget`;
  if (!budget) throw new NotFound(missing, { reason: "BUDGET_NOT_FOUND" });
  const [usd, tokens] = Object.values(UNITS).map((unit) => budget.uses.find((each) => each.cap?.unit === unit));
  const read = (amount: (use: pb.BudgetUse) => bigint) => ({
    usd: usd ? Number(amount(usd)) / 1e6 : 0,
    tokens: tokens ? Number(amount(tokens)) : 0,
  });
  return {
    cap: read((use) => (use.cap?.amount ?? 0n) + use.raised),
    spent: read((use) => use.spent),
    left: read((use) => use.left),
    resets: new Date(Number(budget.uses[0]?.endsWallMs)),
  };
}

export async function deleteBudget(connection: Connection, name: string, options: ChangeOptions = {}): Promise<void> {
  checkOptions(options, "deleteBudget", CHANGE_OPTIONS);
  const request = { name: text(name, "name"), ...audit(options, "changed") };
  await connection.unary(pb.BudgetService.method.setBudget, request, { signal: options.signal });
}
