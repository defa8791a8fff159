/** `run.step` and `run.once`, which preceded `step` and `effect`. They describe a call, and give it to the same engine. */

import { checkOptions, invalid } from "../../base/arguments.js";
import { checkFunction, checkInDoubt, checkName, ERROR_RULES } from "../../base/checks.js";
import { effectSuffix, looseFingerprint, runKey, stepSuffix } from "../../base/codec/keys.js";
import { describeCall, quoted } from "../../base/descriptions.js";
import { warnOnce } from "../../base/log.js";
import { captureSite } from "../../jobs/reporting/sites.js";
import type { ErrorRules } from "../../session/records/records.js";
import { checkPolicy } from "../../session/records/records.js";
import { performEffect } from "../effects.js";
import type { RunState } from "../state.js";
import { performStep } from "../steps.js";

const ONCE_USAGE = "run.once(name, input, fn)";
const STEP_USAGE = "run.step(name, input, fn)";

export interface StepOptions {
  /** Identifies the step in place of its input. Use it when the input may differ or is not plain data. */
  key?: unknown;
}

export async function runStep<I, T>(
  state: RunState,
  name: string,
  input: I,
  fn: (input: I) => T | PromiseLike<T>,
  options: StepOptions = {},
): Promise<T> {
  checkFunction(fn, STEP_USAGE);
  checkName(name, STEP_USAGE);
  checkOptions(options, "run.step", { key: "any" });
  const key = runKey(state.context.message, stepSuffix(name, input, options.key, state.hashes));
  const description = describeCall(name, input, options.key);
  const shown = { input, site: captureSite(state.seeksFallbacks) };
  const call = {
    name,
    description,
    shown,
    decorated: false,
    given: [input],
    callee: { fn },
    work: () => fn(input),
  } as const;
  // The callback gets `firstCallee` if an identical call has already returned in this attempt.
  return performStep(state, call, key, (firstCallee) => {
    const firstFunction = firstCallee?.fn;
    if (!firstFunction) return;
    const hasOnlyName = input === undefined && options.key == null;
    if (firstFunction !== fn && hasOnlyName) {
      const problem = `step ${quoted(name)} was called again with another function, and would return the first result`;
      throw invalid("key", `${problem}. Pass the values that it uses as input, ${STEP_USAGE}, or pass { key }`);
    }
    const risk = `run.step(${quoted(name)}) was called again with the same input, and returns the first result`;
    warnOnce(state.context.log, `again ${name}`, `${risk}. Every call of a function wrapped in step() counts`);
  });
}

export interface OnceOptions<I = never, T = unknown> extends ErrorRules {
  /** Identifies the effect in place of its input. Use it when the input may differ in the next attempt. */
  key?: string;
  /**
   * Decides what happens to an effect in doubt. "throw", the default, holds the occurrence for review. "repeat" tries
   * again. A function is called before each further try, and returns the result, or nothing if there was no effect.
   */
  inDoubt?: "throw" | "repeat" | ((input: I) => T | null | undefined | PromiseLike<T | null | undefined>);
}

export async function runOnce<I, T>(
  state: RunState,
  name: string,
  input: I,
  fn: (input: I) => T | PromiseLike<T>,
  options: OnceOptions<I, T> = {},
): Promise<T> {
  checkFunction(fn, ONCE_USAGE);
  checkName(name, ONCE_USAGE);
  checkOptions(options, "run.once", { key: "string", inDoubt: "any", ...ERROR_RULES });
  const inDoubt = checkInDoubt(options.inDoubt);
  const policy = { ...options, repeat: inDoubt !== "throw" };
  checkPolicy(policy, "Remove them, or remove inDoubt");
  const description = describeCall(name, input, options.key);
  const shown = { input, site: captureSite(state.seeksFallbacks) };
  const call = { name, description, shown, decorated: false, callee: { fn }, work: () => fn(input) } as const;
  return performEffect(state, call, effectSuffix(name, input, options.key), {
    policy,
    lookup: typeof inDoubt === "function" ? () => inDoubt(input) : undefined,
    arguments: options.key === undefined ? "" : looseFingerprint([input]),
    keyDefinition: "",
  });
}
