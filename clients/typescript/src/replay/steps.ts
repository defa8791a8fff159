/**
 * Steps: work that is expensive but safe to repeat, and whose result later attempts reuse.
 * See docs/reference/steps-and-effects.md.
 *
 * A `Turn` is the call's passage through the journal (turns.ts). Identical calls are of one *kind*, and are numbered.
 */

import { numberedStepSuffix, runKey } from "../base/codec/keys.js";
import { readChanges, readResult, storeResult } from "../base/codec/results.js";
import { errorText, NOT_STORED_BYTES_MAX, quoted, shorten } from "../base/descriptions.js";
import { RunEnded } from "../base/errors.js";
import { CallKind, CallNotice, CallState, type GetStepResponse } from "../base/generated/tenure/v1/job_pb.js";
import { isUnanswered } from "../session/connection/resending.js";
import { supports } from "../session/older-sidecars.js";
import { RequestLog } from "../session/records/observed-requests.js";
import type { Call, Maker, Own } from "./calls.js";
import { watchArguments } from "./changes/arguments.js";
import type { RunContext } from "./context.js";
import { persistInRun } from "./context.js";
import { decideStep } from "./decisions.js";
import { show } from "./facts.js";
import { loadFromRecord, saveAsRecord } from "./older-steps.js";
import type { RunState } from "./state.js";
import { Turn } from "./turns.js";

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
    const key = number === 0 ? kind : keyOf(number);
    return await performInTurn(state, call, key, turn, () => state.claim(call, kind));
  } catch (error) {
    // A failed call frees its number, so that a retry stores its result under the same key.
    if (turn.hasNumber) numbers.delete(number);
    throw error;
  }
}

/** Gets the maker of the call that has stored or replayed a step earlier in the attempt, and may throw. */
type Check = (first?: Maker) => void;

/** Performs a step whose key is given. Tenure's own steps are not `shown`, and get no entry in the journal. */
export async function performStep<T>(state: RunState, call: Call<T>, key: string, check?: Check): Promise<T> {
  const turn = call.shown && new Turn(state, call, key);
  await turn?.enter();
  return performInTurn(state, call, key, turn, check);
}

/** Returns the step's stored result, or calls its function and stores the result. `turn` is already entered. */
export function performInTurn<T>(state: RunState, call: Call<T>, key: string, turn?: Turn, check?: Check): Promise<T> {
  const { context, facts, path, steps, replay, handOver } = state;
  const { log } = context;
  const name = quoted(call.name);
  const step = steps.get(key) ?? { ended: Promise.resolve() };
  steps.set(key, step);

  async function loadOrPerform(own: Own): Promise<T> {
    check?.(step.first);
    const { result, savedMs = 0n, position = 0n } = await loadStep(state, key);
    const found = result && read(result);
    const decision = decideStep({ wasSaved: savedMs > 0n, isUsable: found !== undefined });
    if (decision.action === "replay") {
      facts.noteReplay(key);
      turn?.noteStored(savedMs, position);
      state.observer.hasReplayed = true;
      if (call.shown) context.callLog.current.state = CallState.REUSED;
      await turn?.changes?.load(readChanges(result));
      return remember(found?.value as T);
    }
    if (decision.isLoss) facts.noteStepLost(savedMs);
    await call.onMissing?.(savedMs);
    return await perform(own, { isNew: !decision.isLoss });
  }

  /** Calls the step's function once it may start. `isNew` is false if it only replaces a lost result. */
  async function perform(own: Own, { isNew }: { isNew: boolean }): Promise<T> {
    // After an outdated error, the attempt only finds out which calls follow it (decisions.ts), so no step runs.
    if (replay.outdated.size) state.throwIfStopped(name);
    // The journal must say whose step this is before its result is stored.
    if (turn?.mayBeConfused) await replay.save();
    if (!call.isWrapper) await turn?.changes?.catchUp();
    if (turn) await handOver.admit(call, turn);
    context.throwIfEnded();

    const started = performance.now();
    const hasChanged = call.given && watchArguments(call.given);
    const invoke = () => (turn ? turn.invoke(call.work) : state.enter(key, call.work));
    const value = await own(() => new RequestLog().observe(invoke));
    if (hasChanged?.(value, state.scope.loop?.roots)) {
      state.notices.add(CallNotice.STATE_NOT_RESTORED, { ...call.description, key });
      handOver.hasUnstoredChanges = true;
    }

    await handOver.beforeSaving(key);
    state.throwIfRejected(key); // A replay of this step would skip the call that was rejected.
    if (call.keeps?.(value) === false) return value;
    return keep(value, performance.now() - started, isNew);
  }

  function read(result: Uint8Array): { value: T } | undefined {
    try {
      return { value: readResult(result) as T };
    } catch (error) {
      log.warn(`the result of step ${name} cannot be read, so it runs again: ${quoted(errorText(error))}`);
      return undefined;
    }
  }

  /** Stores the result, or else the reason why it is not stored. Returns the value for the caller. */
  async function keep(value: T, durationMs: number, isNew: boolean): Promise<T> {
    const stored = storeResult(value, "step", call.decorated);
    const fields = { key, ...call.description, durationMs: BigInt(Math.round(durationMs)) };
    let whyNot = stored.bytes ? "" : stored.whyNot;
    if (stored.bytes) {
      const result = turn?.changes?.attachTo(stored.bytes) ?? stored.bytes;
      // If its changes are lost, a step is not stored, and runs again. A wrapper's result is stored anyway: it is the
      // error that the model was told, and running the tool again could have an effect.
      const whyLost = !call.isWrapper && turn?.changes?.whyLost;
      if (whyLost) whyNot = `its changes to the context are lost: ${whyLost}`;
      else whyNot = await save(context, { ...fields, result });
      if (!whyNot) {
        replay.hasNewStep ||= isNew;
        return remember(stored.value);
      }
    }

    // Save the step without a result, so that a later attempt knows of the loss.
    const notStored = shorten(whyNot, NOT_STORED_BYTES_MAX);
    path.stepNotStored = true;
    replay.noteUnreplayable(`the result of ${show(call.description)} is not stored (${notStored})`);
    log.warn(`the result of step ${name} is not stored, so a later attempt repeats it: ${quoted(whyNot)}`);
    await save(context, { ...fields, notStored });
    return stored.value;
  }

  /** Notes that the step has a stored result, which identical calls of this attempt then load. */
  function remember(value: T): T {
    step.first ??= call.maker;
    return value;
  }

  return state.watch(call, CallKind.STEP, key, turn, (own) => {
    // Concurrent calls with one key take turns, so that the later ones get the first one's result.
    const result = step.ended.then(() => loadOrPerform(own));
    step.ended = result.then(
      () => {},
      () => {},
    );
    return result;
  });
}

/** Reads a step from the cluster. Skips the request if neither an earlier attempt nor this one can have stored it. */
export async function loadStep({ context, steps, replay }: RunState, key: string): Promise<Partial<GetStepResponse>> {
  const { message } = context;
  const mayBeStored = message.mayHaveSteps || !supports(message, "steps") || steps.get(key)?.first;
  return mayBeStored ? replay.order.loading(persistInRun(context, () => load(context, key))) : {};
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
