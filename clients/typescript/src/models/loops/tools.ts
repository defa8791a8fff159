/**
 * One tool call of an agent loop. It is an effect, unless the tool only reads or has a wrapper of its own.
 *
 * An error that the model is told is stored as a step, so a replay tells the same without running the tool. The model
 * is never told of an effect in doubt, even if the tool has caught the error. It would try the same work in other words.
 */

import { isPlainObject } from "../../base/codec/json.js";
import { callId, runKey } from "../../base/codec/keys.js";
import { hasQueryResult } from "../../base/codec/query-results.js";
import { storeResult } from "../../base/codec/results.js";
import { describe, describeCall, errorText, quoted } from "../../base/descriptions.js";
import { ApprovalRejected, RecordFailed, RecordUnknown, ResultNotKept, TenureError } from "../../base/errors.js";
import { CallKind } from "../../base/generated/tenure/v1/job_pb.js";
import { NotNow, Permanent, Retry } from "../../base/outcomes.js";
import { performEffect } from "../../durable/effects.js";
import type { RunState } from "../../durable/state.js";
import { performStep } from "../../durable/steps.js";
import { unwrap } from "../../jobs/failures.js";
import { providerErrors } from "../providers/deferrals.js";

export interface ToolCall {
  /** The call's position in the model's response. */
  index: number | string;
  name: string;
  /** The arguments as the model has written them. */
  input: unknown;
  /** A "wrapped" tool stores its own result. */
  kind: "effect" | "step" | "wrapped";
  /** True if the adapter's `oneWrite` names this tool. */
  oneWrite?: boolean;
  invoke: () => Promise<unknown>;
  /** The second argument that the framework passes to the tool. */
  context: object;
  /** The application's live data that the tool gets. A replay restores what the tool has changed in it. */
  state: unknown;
}

/** The stored form of an error for the model. A result is stored as it is, so that an operator can supply one. */
export interface Told {
  $told: { name: string; message: string };
}

/** The result of a tool that was settled as done without one. A model would take an empty result for a failure. */
export const SETTLED = "This call succeeded, but its result is not available. Do not repeat it.";

export function isTold(value: unknown): value is Told {
  return isPlainObject(value) && isPlainObject(value.$told);
}

/** Returns the part of `error` that must end the loop, and that the model must not see. */
export function findStop(error: unknown): unknown {
  const isOurs = (each: unknown) => [TenureError, Retry, NotNow, Permanent].some((kind) => each instanceof kind);
  return unwrap(error, providerErrors).find((each) => isOurs(each) && !isFinalRejection(each));
}

/**
 * Returns whether the journal may replay an error. An error that stops the loop is not kept: no attempt that replays
 * it could succeed, so the call would be tried again anyway.
 */
export const keepsError = (error: unknown): boolean => !findStop(error);

/** Returns the tool's result or a `Told`. Whatever it throws must end the loop. */
export function performTool(
  state: RunState,
  callDigest: string,
  { name, input, kind, oneWrite, invoke }: ToolCall,
): Promise<unknown> {
  const { callLog } = state.context;
  const key = runKey(state.context.message, `tool-${callDigest}`);
  const call = {
    name,
    description: describeCall(name, input, undefined),
    shown: { input },
    callee: { fn: performTool },
  } as const;
  const policy = { tool: name, oneWrite, repeat: false };
  const rules = { policy, arguments: "", keyDefinition: "" };

  const tell = (error: unknown): Told => tellOrStop(state, key, name, error);

  /** Calls the tool. The final rejection or failure of an effect inside it becomes its result. */
  async function callTool(): Promise<unknown> {
    const value = await invoke().catch((error) => (isFinalRejection(error) ? tell(error) : Promise.reject(error)));
    throwIfStopped(state, key, name); // A replay of this result would hide the doubt.
    return kind === "wrapped" ? value : storable(value);
  }

  /** Replaces the missing result of an effect that an operator has settled as done with a text for the model. */
  function fillIfSettled(value: unknown): unknown {
    const isSettled = kind !== "step" && state.aroundSettled.has(callId(key));
    return isSettled && value == null ? SETTLED : value;
  }

  function performInsideStep(): Promise<unknown> {
    callLog.current.isWrapper = kind !== "step";
    const done =
      kind === "effect"
        ? performEffect(state, { ...call, work: callTool, keepsError }, `${name}/${callDigest}`, rules)
        : callTool();
    return done.then(fillIfSettled, tell);
  }

  const shown = { input, kind: kind === "effect" ? CallKind.EFFECT : CallKind.STEP };
  // An effect or a wrapped function stores its own result, so the step around it stores only an error for the model.
  const isWrapper = kind !== "step";
  const keeps = (value: unknown) => !isWrapper || isTold(value);
  return performStep(state, { ...call, shown, work: performInsideStep, isWrapper, keeps }, key);
}

/** Throws if a call inside the tool was rejected, is in doubt or still runs. The tool's own effect may still run. */
function throwIfStopped(state: RunState, toolKey: string, toolName: string): void {
  state.throwIfRejected(toolKey);
  for (const [effectKey, { error, inside }] of state.uncertainEffects) {
    const isInsideTool = inside.includes(callId(toolKey));
    if (!isInsideTool) continue;
    const enclosesCaller = state.scope.inside.includes(callId(effectKey));
    if (enclosesCaller) continue;
    const message = `the tool ${quoted(toolName)} may have acted, so its loop stops: ${errorText(error)}`;
    throw findStop(error) ?? new RecordUnknown(message, { reason: "RECORD_UNKNOWN", cause: error });
  }
}

/** Returns the stored form of a tool's error for the model, or throws if the loop must stop. */
function tellOrStop(state: RunState, toolKey: string, toolName: string, error: unknown): Told {
  state.context.callLog.current.fail(error);
  throwIfStopped(state, toolKey, toolName);
  state.context.throwIfEnded(); // The error may only say that the run's signal has aborted.
  const stop = findStop(error);
  if (stop) throw stop;
  // The model may now try the work again, so a task that this tool has left behind must start no effect.
  state.abandoned.add(callId(toolKey));
  if (error instanceof Error) return { $told: { name: error.name, message: error.message } };
  return { $told: { name: "Error", message: describe(error) } };
}

/** Returns whether `error` is an effect's final answer: a person has rejected it, or it has failed for good. */
function isFinalRejection(error: unknown): boolean {
  if (error instanceof ResultNotKept) return false; // It extends `RecordFailed`, but the effect has happened.
  return error instanceof ApprovalRejected || error instanceof RecordFailed;
}

/** Replaces a result that cannot be stored, such as the row of an ORM, with the JSON that the model would get. */
function storable(value: unknown): unknown {
  try {
    const { bytes } = storeResult(value, "effect", { instances: true });
    // The model must get the same JSON in a replay, where a query's result has no private fields.
    return bytes && !hasQueryResult(bytes) ? value : JSON.parse(JSON.stringify(value));
  } catch {
    return value;
  }
}
