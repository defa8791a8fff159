/** Steps: work that is expensive but safe to repeat, and whose result later attempts reuse. See docs/reference/steps-and-effects.md. */

import { checkOptions, invalid } from "../arguments.js";
import { supports } from "../compat/sidecars.js";
import { loadFromRecord, saveAsRecord } from "../compat/steps.js";
import { RunEnded } from "../errors.js";
import { CallKind, CallState, type GetStepResponse } from "../generated/tenure/v1/job_pb.js";
import { warnOnce } from "../log.js";
import type { RunContext } from "../worker/context.js";
import { captureSite } from "../worker/stacks.js";
import { checkFunction, checkName } from "./checks.js";
import { describeCall, errorText, NOT_STORED_BYTES_MAX, quoted, shorten } from "./descriptions.js";
import { callId, numberedStepSuffix, runKey, stepSuffix } from "./keys.js";
import { isUnanswered, persistInRun } from "./records.js";
import { RequestLog } from "./requests.js";
import { readResult, storeResult } from "./results.js";
import type { Call, Maker, Own, RunState } from "./state.js";
import { Turn } from "./turns.js";

const USAGE = "run.step(name, input, fn)";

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
  checkFunction(fn, USAGE);
  checkName(name, USAGE);
  checkOptions(options, "run.step", { key: "any" });
  const key = runKey(state.context.message, stepSuffix(name, input, options.key));
  const description = describeCall(name, input, options.key);
  const shown = { input, site: captureSite() };
  const call = { name, description, shown, decorated: false, maker: [fn], work: () => fn(input) } as const;
  return performStep(state, call, key, ([first] = [undefined]) => {
    if (!first) return;
    if (first !== fn && input === undefined && (options.key ?? null) === null) {
      const problem = `step ${quoted(name)} was called again with another function, and would return the first result`;
      throw invalid("key", `${problem}. Pass the values that it uses as input, ${USAGE}, or pass { key }`);
    }
    const risk = `run.step(${quoted(name)}) was called again with the same input, and returns the first result`;
    warnOnce(state.context.log, `again ${name}`, `${risk}. Every call of a function wrapped in step() counts`);
  });
}

/** Performs a call as its recorded step, or else as the first free step of its kind within the enclosing call. */
export async function performNumberedStep<T>(
  state: RunState,
  call: Call<T>,
  identity: unknown,
  isBare: boolean,
): Promise<T> {
  const { inside, taken } = state.scope;
  const keyOf = (number: number): string =>
    runKey(state.context.message, numberedStepSuffix(call.name, identity, inside.at(-1) ?? "", number));
  const kind = keyOf(0);
  const numbers = taken.get(kind) ?? new Set();
  taken.set(kind, numbers);
  const turn = new Turn(state, call, kind);
  await turn.enter({ taken: numbers, isBare });
  const { number } = turn.entry;
  try {
    return await performInTurn(state, call, number ? keyOf(number) : kind, turn, () => state.claim(call, kind));
  } catch (error) {
    if (turn.hasNumber) numbers.delete(number);
    throw error;
  }
}

/** Gets the maker of the call that has stored or replayed a step earlier in the attempt, and may throw. */
type Check = (first?: Maker) => void;

export async function performStep<T>(state: RunState, call: Call<T>, key: string, check?: Check): Promise<T> {
  const turn = call.shown && new Turn(state, call, key);
  await turn?.enter();
  return performInTurn(state, call, key, turn, check);
}

function performInTurn<T>(state: RunState, call: Call<T>, key: string, turn?: Turn, check?: Check): Promise<T> {
  const { context, path, steps, replay } = state;
  const { message, log } = context;
  const name = quoted(call.name);
  const step = steps.get(key) ?? { ended: Promise.resolve() };
  steps.set(key, step);

  async function loadOrCall(own: Own): Promise<T> {
    check?.(step.first);
    const mayBeStored = message.mayHaveSteps || !supports(message, "steps") || step.first;
    const {
      result,
      savedMs = 0n,
      position = 0n,
    } = mayBeStored ? await replay.order.loading(persistInRun(context, () => load(context, key))) : {};
    try {
      if (result) {
        const value = remember(readResult(result) as T);
        path.replayed.add(callId(key));
        turn?.noteStored(savedMs, position);
        if (call.shown) context.callLog.current.state = CallState.REUSED;
        return value;
      }
    } catch (error) {
      log.warn(`the result of step ${name} cannot be read, so it runs again: ${quoted(errorText(error))}`);
    }
    if (savedMs) path.noteStepLost(savedMs);
    await call.onMissing?.(savedMs);
    if (replay.outdated.size) state.throwIfStopped(name);
    if (turn?.mayBeConfused) await replay.save();
    context.throwIfEnded();
    const started = performance.now();
    const value = await own(() => new RequestLog().observe(() => state.enter(key, call.work, turn)));
    state.throwIfRejected(key); // A replay of this step would skip the call that was rejected.
    if (call.keeps?.(value) === false) return value;
    const stored = storeResult(value, "step", call.decorated);
    const fields = { key, ...call.description, durationMs: BigInt(Math.round(performance.now() - started)) };
    let whyNot = stored.bytes ? "" : stored.whyNot;
    if (stored.bytes) {
      whyNot = await save(context, { ...fields, result: stored.bytes });
      replay.hasNewStep ||= !whyNot && !savedMs;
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

  return state.watch(call, CallKind.STEP, key, turn, (own) => {
    const result = step.ended.then(() => loadOrCall(own));
    step.ended = result.then(
      () => {},
      () => {},
    );
    return result;
  });
}

function load(context: RunContext, key: string): Promise<Partial<GetStepResponse>> {
  const { session, message } = context;
  return supports(message, "steps")
    ? session.call("getStep", { runId: message.runId, key })
    : loadFromRecord(context, key);
}

/** Stores a step. Returns "", or the reason why the cluster has rejected it. */
async function save(context: RunContext, step: { key: string; result?: Uint8Array; notStored?: string }) {
  const { session, message } = context;
  try {
    if (supports(message, "steps")) {
      const request = { runId: message.runId, token: message.token, ...step };
      await context.track(persistInRun(context, () => session.call("saveStep", request)));
    } else if (step.result) await saveAsRecord(context, step.key, step.result);
    return "";
  } catch (error) {
    if (error instanceof RunEnded || isUnanswered(error)) throw error;
    return errorText(error);
  }
}
