/** The explanations that people read for the holds of decisions.ts. */

import type { Record } from "../base/generated/tenure/v1/dedup_pb.js";
import { type AdvisedInputs, enclosingIds, type Facts, type Named, type NewLoop, show } from "./facts.js";
import type { Stop } from "./journal/entries.js";

const AFTER_LOSS = "a step has lost its result";
const AFTER_REQUEST = "a recorded model request has changed or was not made";
export const AFTER_RETRY = "a call whose error the handler had caught was tried again";
const KEEP_PATH =
  "Make the work list a step, and likewise any condition, race or value that decides which effects are called";
const WHICH_FIELD = ". FIELD is the one that may differ. Without it, no other field is compared either";
export const REPEATED_TOOL =
  "If a model may call this tool twice, pass the tool call's ID to an effect without a key, or leave the tool unwrapped and use the adapter's oneWrite: docs/guide/agent-loops.md#a-tool-that-is-called-twice";

export function explainOtherInputs(
  facts: Facts,
  call: Named,
  names: string[],
  inputs?: AdvisedInputs,
  owner?: string,
): string {
  const [paths, whichField] = nameFields(names, inputs);
  const problem = `${show(call)} has a stored outcome for another value of ${names.join(", ")}`;
  const advice = facts.oversizedRepeat
    ? `Also, ${facts.oversizedRepeat}`
    : `If that may differ, ${adviseVaries(paths, inputs?.varies, owner)}${whichField}`;
  return `${problem}, so that outcome may belong to other work. ${advice}`;
}

/** Returns the paths to advise, and any sentences about them. One digest does not show which of its fields differs. */
function nameFields(names: string[], inputs?: AdvisedInputs): [string[], string] {
  const paths = names.map((each) => (inputs?.hasFields(each) ? `${each}.FIELD` : each));
  return [paths, paths.some((each) => !names.includes(each)) ? WHICH_FIELD : ""];
}

/** Returns the complete option, with the names that it already has. */
export function adviseVaries(names: string[], varies: readonly string[] = [], owner = "step or effect"): string {
  const all = [...new Set([...varies, ...names])];
  return `pass { varies: ${JSON.stringify(all.length > 1 ? all : all[0])} } to its ${owner}`;
}

export function explainUnknownChanges(name: string): string {
  const problem = `${name} has its result from elsewhere, so a replay does not restore what it may have changed`;
  const remedy = "Make a tool that changes its context a step, which assigns the result of an inner effect";
  return `${problem}. ${remedy}: docs/guide/agent-loops.md#state`;
}

export function explainChangedAgain(name: string): string {
  const problem = "may have changed its loop's context in another way than the stored turns have seen";
  return `${name} has run again, because its result is not stored, and ${problem}. Return a result that can be stored`;
}

export function explainFallback(call: Named, unfinished: Named): string {
  const problem = `${show(call)} has not started, because it may be a fallback for ${show(unfinished)}`;
  return `${problem}, which has neither failed nor succeeded. Make an alert or a best-effort message a step`;
}

export function explainTimedOut(call: Pick<Named, "name" | "detail">, open: Named): string {
  const problem = `${show(call)} may be a fallback for ${show(open)}, which still runs`;
  return `${problem}. The next attempt gets its outcome. Await that effect, and put any timeout inside it`;
}

export function explainKept(call: Named): string {
  const remedy = "If the handler needs that call, throw its error, or your own error with it as the cause";
  return `${show(call)} is not tried again, because a fallback or a call with its key has followed its error. ${remedy}`;
}

export function explainNewEffect(facts: Facts, call: Named, closest: Record, unreached: number): string {
  const missing = unreached === 1 ? "the earlier effect" : `${unreached} earlier effects, such as`;
  const problem = `this attempt has not reached ${missing} ${show(closest)}, so ${show(call)} did not start`;
  let advice = explainReplacedLoop(facts, closest);
  if (facts.oversizedRepeat && closest.placement?.afterLoss) advice ||= `: ${facts.oversizedRepeat}`;
  advice ||= `, or the handler has taken another path. ${advise(facts, closest)}`;
  return `${problem}. It may be the same work in another form${advice}`;
}

export function explainMerge(call: Named): string {
  const problem = `the effect ${call.name} was called again with identical arguments, and has not happened again since its record ${call.key}`;
  const remedy =
    "An operator can merge the calls, or let this one happen. In the code, give it { key } if once is right. If each call should happen, pass an argument that tells them apart";
  return `${problem}. ${remedy}. ${REPEATED_TOOL}`;
}

export function explainMissing(record: Record, cause: string): string {
  return `${cause}, and the handler has returned without reaching the earlier effect ${show(record)}`;
}

export function explainOtherPath(facts: Facts, record: Record): string {
  const problem = `the handler has returned without reaching the earlier effect ${show(record)}`;
  return `${problem}, so that work may be half done, or done in two ways. ${adviseNewLoop(facts, record) || KEEP_PATH}`;
}

export function explainDropped(facts: Facts, record: Record): string {
  const history = record.attempt ? "an earlier attempt has left undone" : "a person has approved";
  return `the handler has returned without calling the effect ${show(record)}, which ${history}. ${advise(facts, record)}`;
}

export function explainHalfDone(record: Record, handOver: Stop): string {
  const problem = `the handler has returned without reaching that call or the earlier effect ${show(record)}`;
  const remedy = "That item may be half done. Make the work list a step";
  return `an earlier attempt was handed over before ${handOver.call}, and ${problem}. ${remedy}`;
}

export function explainAbandoned(record: Record): string {
  return `the last try of ${show(record)} is in doubt, and the handler has returned without calling it again`;
}

export function explainUnreachable(record: Record): string {
  return `the last try of ${show(record)} is in doubt, and a replay fails before it, because a result was too large`;
}

function advise(facts: Facts, record: Record): string {
  const { placement } = record;
  const isKnownByArguments = placement?.arguments && !placement.keyDefinition;
  const forArguments = isKnownByArguments ? ". If only its arguments vary, give the effect { key, varies }" : "";
  return adviseNewLoop(facts, record) || KEEP_PATH + forArguments;
}

/** Returns the advice for an unreached effect that may depend on a loop that has started again, or else "". */
function adviseNewLoop({ newLoop }: Facts, record: Record): string {
  const isInTool = enclosingIds(record).length >= 2;
  if (!newLoop || !(isInTool || newLoop.other.length)) return "";
  const { agent, other } = newLoop;
  const cause = other.length ? `${other.join(", ")} is new or has changed` : "its messages or its context are new";
  return `The agent ${JSON.stringify(agent)} has started a new loop, because ${cause}. ${adviseLoop(newLoop)}`;
}

function adviseLoop({ other, inputs }: NewLoop): string {
  const [paths, whichField] = nameFields(other, inputs);
  const option = other.length ? adviseVaries(paths, inputs?.varies, "adapter") : "name it in the adapter's { varies }";
  const remedy = `If a field says nothing about the work, ${option}, which continues the recorded loop`;
  return `${remedy}${whichField}. The adapter's { key } prevents this for the loops that start later`;
}

export function explainLoss(facts: Facts, record: Record): string {
  const cause = facts.followsUnreachedRequest(record) ? AFTER_REQUEST : AFTER_LOSS;
  return facts.oversizedRepeat ? `${cause} (${facts.oversizedRepeat})` : cause;
}

/** Returns further sentences for a hold if an agent's loop has started again since the record, or else "". */
function explainReplacedLoop(facts: Facts, record: Record): string {
  for (const [token, loop] of facts.replacedLoops) {
    if (record.runToken >= token) continue;
    const cause = `The agent ${JSON.stringify(loop.agent)} has another prompt than was recorded, or its tools capture other data, so its loop has started again`;
    const remedy = "If it is the same work, settle this as completed, which continues the recorded loop";
    const forLater = loop.other.length ? adviseLoop(loop) : "Pass { key } to its adapter";
    return `. ${cause}. ${remedy}. ${forLater}`;
  }
  return "";
}
