/** The steps in which the loops store facts about themselves. They have no entry in the journal. */

import { runKey } from "../../base/codec/keys.js";
import { readResult } from "../../base/codec/results.js";
import { describeCall } from "../../base/descriptions.js";
import type { RunState } from "../../durable/state.js";
import { loadStep, performStep } from "../../durable/steps.js";

export async function readNote<T>(state: RunState, name: string): Promise<{ value?: T; savedMs: bigint }> {
  const { result, savedMs = 0n } = await loadStep(state, runKey(state.context.message, name));
  return { value: result && (readResult(result) as T), savedMs };
}

export function saveNote(state: RunState, agent: string, name: string, value: unknown): Promise<unknown> {
  const description = describeCall(agent, undefined, "start");
  const call = { name: agent, description, callee: { fn: saveNote }, work: () => value };
  return performStep(state, call, runKey(state.context.message, name));
}
