/** Steps: work that is expensive but safe to repeat, and whose result later attempts reuse. See docs/guide/steps-and-effects.md. */

import { NotFound, RunEnded } from "../errors.js";
import { BeginOutcome, RecordState } from "../generated/tenure/v1/dedup_pb.js";
import type { GetStepResponse } from "../generated/tenure/v1/job_pb.js";
import { warnOnce } from "../log.js";
import { checkOptions } from "../options.js";
import type { RunContext } from "../worker/context.js";
import { checkFunction, checkName, invalid } from "./checks.js";
import { describeCall, errorText, quoted, shorten } from "./descriptions.js";
import type { Call, Journal, Maker, Own } from "./journal.js";
import { callId, numberedStepSuffix, runKey, stepSuffix } from "./keys.js";
import { ask, isUnanswered } from "./records.js";
import { RequestLog } from "./requests.js";
import { readResult, storeResult } from "./results.js";

const USAGE = "run.step(name, input, fn)";
const NOT_STORED_BYTES_MAX = 256;

export interface StepOptions {
  /** Identifies the step in place of its input. Use it when the input may differ or is not plain data. */
  key?: unknown;
}

export async function runStep<I, T>(
  journal: Journal,
  name: string,
  input: I,
  fn: (input: I) => T | PromiseLike<T>,
  options: StepOptions = {},
): Promise<T> {
  checkFunction(fn, USAGE);
  checkName(name, USAGE);
  checkOptions(options, "run.step", { key: "any" });
  const key = runKey(journal.context.message, stepSuffix(name, input, options.key));
  const description = describeCall(name, input, options.key);
  const call = { name, description, decorated: false, maker: [fn], work: () => fn(input) } as const;
  return performStep(journal, call, key, ([first] = [undefined]) => {
    if (!first) return;
    if (first !== fn && input === undefined && (options.key ?? null) === null) {
      const problem = `step ${quoted(name)} was called again with another function, and would return the first result`;
      throw invalid("key", `${problem}. Pass the values that it uses as input, ${USAGE}, or pass { key }`);
    }
    const risk = `run.step(${quoted(name)}) was called again with the same input, and returns the first result`;
    warnOnce(journal.context.log, `again ${name}`, `${risk}. Every call of a function wrapped in step() counts`);
  });
}

/** Performs a call as the lowest-numbered step of its kind that is free within the enclosing call. */
export async function performNumberedStep<T>(journal: Journal, call: Call<T>, identity: unknown): Promise<T> {
  const { inside, taken } = journal.scope;
  const keyOf = (number: number): string =>
    runKey(journal.context.message, numberedStepSuffix(call.name, identity, inside.at(-1) ?? "", number));
  const kind = keyOf(0);
  const numbers = taken.get(kind) ?? new Set();
  let number = 0;
  while (numbers.has(number)) number++;
  taken.set(kind, numbers.add(number));
  try {
    return await performStep(journal, call, number ? keyOf(number) : kind, () => journal.claim(call, kind));
  } catch (error) {
    numbers.delete(number);
    throw error;
  }
}

/** `check` gets the maker of the call that has stored or replayed this step earlier in the attempt, and may throw. */
function performStep<T>(journal: Journal, call: Call<T>, key: string, check: (first?: Maker) => void) {
  const { context, path, steps } = journal;
  const { message, log } = context;
  const name = quoted(call.name);
  const step = steps.get(key) ?? { turn: Promise.resolve() };
  steps.set(key, step);

  async function loadOrCall(own: Own): Promise<T> {
    check(step.first);
    const mayBeStored = message.mayHaveSteps || message.featureLevel < 3 || step.first;
    const { result, savedMs } = mayBeStored ? await path.loadStep(() => ask(context, () => load(context, key))) : {};
    try {
      if (result) {
        const value = remember(readResult(result) as T);
        path.replayed.add(callId(key));
        return value;
      }
    } catch (error) {
      log.warn(`the result of step ${name} cannot be read, so it runs again: ${quoted(errorText(error))}`);
    }
    if (savedMs) path.noteStepLost(savedMs);
    context.throwIfEnded();
    const started = performance.now();
    const value = await own(() => new RequestLog().observe(() => journal.enter(key, call.work)));
    journal.throwIfRefused(key); // A replay of this step would skip the call that was refused.
    const stored = storeResult(value, "step", call.decorated);
    const fields = { key, ...call.description, durationMs: BigInt(Math.round(performance.now() - started)) };
    let whyNot = stored.bytes ? "" : stored.whyNot;
    if (stored.bytes) {
      whyNot = await save(context, { ...fields, result: stored.bytes });
      if (!whyNot) return remember(stored.value);
    }
    path.stepNotStored = true;
    log.warn(`the result of step ${name} is not stored, so a later attempt repeats it: ${quoted(whyNot)}`);
    await save(context, { ...fields, notStored: shorten(whyNot, NOT_STORED_BYTES_MAX) });
    return stored.value;
  }

  function remember(value: T): T {
    step.first ??= call.maker;
    return value;
  }

  const result = step.turn.then(() => journal.watch(call, key, loadOrCall));
  step.turn = result.then(
    () => {},
    () => {},
  );
  return result;
}

/** Returns a step's stored result. A cluster below feature level 3 keeps it as an idempotency record. */
async function load({ session, message }: RunContext, key: string): Promise<Partial<GetStepResponse>> {
  if (message.featureLevel >= 3) return session.call("getStep", { runId: message.runId, key });
  try {
    const { record } = await session.call("getRecord", { key });
    return record?.state === RecordState.COMPLETED && !record.error ? { result: record.result } : {};
  } catch (error) {
    if (error instanceof NotFound) return {};
    throw error;
  }
}

/** Stores a step. Returns "", or the reason why the cluster has rejected it. */
async function save(context: RunContext, step: { key: string; result?: Uint8Array; notStored?: string }) {
  const { session, message } = context;
  const { key, result } = step;
  try {
    if (message.featureLevel >= 3) {
      const request = { runId: message.runId, token: message.token, ...step };
      await context.track(ask(context, () => session.call("saveStep", request)));
    } else if (result) {
      const { outcome, record } = await ask(context, () => session.call("beginRecord", { key }));
      const complete = () => session.call("completeRecord", { key, attempt: record?.attempt, result });
      if (outcome === BeginOutcome.NEW) await context.track(ask(context, complete));
    }
    return "";
  } catch (error) {
    if (error instanceof RunEnded || isUnanswered(error)) throw error;
    return errorText(error);
  }
}
