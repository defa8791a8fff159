/** Holds an occurrence for review. */

import { runKey } from "../base/codec/keys.js";
import { RecordInProgress, type RecordUnknown } from "../base/errors.js";
import { BeginOutcome, OwnerLossPolicy, type Placement } from "../base/generated/tenure/v1/dedup_pb.js";
import { type RunContext, throwAsRunEnded } from "../jobs/context.js";
import { Attempt } from "../session/records/records.js";
import { decideInputs, type InputRules } from "./decisions.js";
import type { Question } from "./facts.js";
import { holdError } from "./path.js";
import type { RunState } from "./state.js";

interface Subject {
  key: string;
  name: string;
  detail: string;
  placement?: Partial<Omit<Placement, "$typeName" | "$unknown">> | undefined;
}

/** Holds the occurrence until a person has answered the question. Returns the error for the handler. */
export async function holdPath(
  state: RunState,
  about: Subject,
  why: string,
  question: Question = "path",
  tags = "",
): Promise<RecordUnknown> {
  const { context } = state;
  const error = holdError(why);
  const isFirst = state.facts.claimHold(why);
  state.stopEffects(why);
  state.reject(Symbol(), error);
  if (isFirst) {
    const key = runKey(context.message, `${question}-${context.message.token}`);
    const placement = { decorated: true, standsFor: about.key, wholePath: true, arguments: tags };
    await putInDoubt(context, { ...about, key, placement }, why);
  }
  return error;
}

/** Holds the occurrence for the inputs in `other`. Returns why the call has to run again instead, or "". */
export async function checkInputs(state: RunState, call: Subject, other: string[], given: Partial<InputRules> = {}) {
  const { action, why, inputs = [] } = decideInputs(state.facts, call, other, { canRunAgain: false, ...given });
  if (action !== "hold") return why;
  const tags = inputs.map((each) => state.facts.tagOf(each));
  const { key, name, detail } = call;
  throw await holdPath(state, { key, name, detail }, why, "inputs-state", tags.join("."));
}

/** Puts a begun record in doubt without calling its function, so that a person decides about it. */
export async function holdAttempt(state: RunState, attempt: Attempt, why: string): Promise<never> {
  await attempt.fail(why, "held");
  state.stopEffects(why);
  throw holdError(why);
}

/** Puts an abandoned try in doubt. The cluster then holds the occurrence. */
export async function holdTry(context: RunContext, record: Subject, why: string): Promise<void> {
  await putInDoubt(context, record, why).catch((error) => {
    if (!(error instanceof RecordInProgress)) throw error; // Another occurrence has taken the effect over.
  });
}

/** Begins the subject's record and ends it as held. Does nothing if the record already has an answer. */
async function putInDoubt({ session, log }: RunContext, subject: Subject, why: string): Promise<void> {
  const { key, name, detail, placement } = subject;
  const request = { key, name, detail, placement, ownerLoss: OwnerLossPolicy.UNKNOWN };
  const { outcome, record } = await session.call("beginRecord", request).catch(throwAsRunEnded);
  if (outcome !== BeginOutcome.NEW || !record) return;
  await new Attempt(session, log, { key, attempt: record.attempt }).fail(why, "held");
}
