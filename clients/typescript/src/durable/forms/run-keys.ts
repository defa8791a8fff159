/** Puts an idempotent function on the recorded path if its key is from `run.key`. It begins its record itself. */

import { callId } from "../../base/codec/keys.js";
import { describeCall } from "../../base/descriptions.js";
import { OwnerLossPolicy, RecordState } from "../../base/generated/tenure/v1/dedup_pb.js";
import type { RunContext } from "../../jobs/context.js";
import type { Attempt } from "../../session/records/records.js";
import { attach } from "../attachment.js";
import { isEarlierDoubt } from "../decisions.js";
import { show } from "../facts.js";
import { holdAttempt } from "../holds.js";

export interface Place {
  /** What the request that begins the record adds or overrides. */
  readonly fields: object;
  /** Gets a new attempt before the function is called. Throws if the call is held. */
  start(attempt: Attempt): Promise<void>;
}

/** Reaches the effect with this key, and calls `begin` once it may start or has to be held. */
export function followPath<T>(context: RunContext, key: string, name: string, begin: (place: Place) => Promise<T>) {
  const state = attach(context);
  const { facts, path, replay } = state;
  const description = describeCall(name, undefined, key.slice(context.message.idempotencyKey.length + 1));
  const { inside } = state.scope;
  const call = { ...description, key, inside, keyDefinition: "", digests: "", isRetry: false };

  return path.whileOpen(key, async () => {
    await replay.load();
    const startEvent = replay.journal.events;
    if (!facts.hasOutcome(key)) state.throwIfStopped(show(call));
    const { hold, standsFor } = await path.admit(call);
    const isInDoubt = facts.effects.get(key)?.state === RecordState.UNKNOWN;
    if (isInDoubt && isEarlierDoubt(facts, call)) state.stopEffects(`the effect ${show(call)} is in doubt`);
    // The journal is saved first, so that a replay after a crash takes the branch that has led to this effect.
    replay.journal.noteEffect(callId(key));
    if (!hold) await replay.save();

    const start = async (attempt: Attempt): Promise<void> => {
      replay.hasTriedEffect = true;
      if (hold) await holdAttempt(state, attempt, hold);
    };
    // A hold must end in doubt even if this process dies, whatever the function's own policy is.
    const ownerLoss = hold ? { ownerLoss: OwnerLossPolicy.UNKNOWN } : {};
    // A later attempt must reach such a call before a new effect, but may succeed without it.
    const placement = { ...path.place(call, standsFor), decorated: Boolean(hold) };
    const fields = { ...description, ...ownerLoss, placement };
    const value = await begin({ fields, start });
    replay.hasNewEffect ||= !facts.hasOutcome(key);
    facts.finishedEffects.add(key);
    replay.journal.bind(startEvent);
    return value;
  });
}
