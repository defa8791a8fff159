/** Effects that happen once across all attempts at an occurrence. See docs/reference/steps-and-effects.md. */

import { checkChoice, checkOptions, invalid } from "../arguments.js";
import { effectsNotEnabled, supports } from "../compat/sidecars.js";
import { BeginOutcome, type BeginRecordResponse, OwnerLossPolicy } from "../generated/tenure/v1/dedup_pb.js";
import { CallKind, CallState } from "../generated/tenure/v1/job_pb.js";
import { warnOnce } from "../log.js";
import { throwAsRunEnded } from "../worker/context.js";
import { captureSite } from "../worker/stacks.js";
import type { Approval } from "./approvals.js";
import { checkFunction, checkName, ERROR_RULES } from "./checks.js";
import { describeCall, quoted } from "./descriptions.js";
import type { Call, Journal, Own } from "./journal.js";
import { callId, effectSuffix, looseFingerprint, runKey } from "./keys.js";
import { type Admission, holdError } from "./path.js";
import { ANSWER_MS, Attempt, checkPolicy, type ErrorRules, type Policy, replay } from "./records.js";
import { RequestLog } from "./requests.js";

const USAGE = "run.once(name, input, fn)";
/** The wait for another attempt is split, so that the end of the run is noticed without abandoning a request. */
const WAIT_MS = 2000;

export interface OnceOptions<I = never, T = unknown> extends ErrorRules {
  /** Identifies the effect in place of its input. Use it when the input may differ in the next attempt. */
  key?: string;
  /**
   * Decides what happens to an effect in doubt. "throw", the default, holds the occurrence for review. "repeat" tries
   * again. A function is called before each further try, and returns the result, or nothing if there was no effect.
   */
  inDoubt?: "throw" | "repeat" | ((input: I) => T | null | undefined | PromiseLike<T | null | undefined>);
}

interface Rules<T> {
  policy: Policy;
  lookup?: (() => T | null | undefined | PromiseLike<T | null | undefined>) | undefined;
  approval?: Approval | undefined;
  /** A hold that the caller has already decided on. */
  admission?: Admission;
  /** The fingerprint of the arguments, if a key identifies the effect. */
  arguments: string;
  keyDefinition: string;
}

export function checkInDoubt<Choice>(inDoubt: Choice | undefined): Choice | "throw" {
  if (typeof inDoubt !== "function") checkChoice(inDoubt, "inDoubt", ["throw", "repeat"], " or a function");
  return inDoubt ?? "throw";
}

export async function runOnce<I, T>(
  journal: Journal,
  name: string,
  input: I,
  fn: (input: I) => T | PromiseLike<T>,
  options: OnceOptions<I, T> = {},
): Promise<T> {
  checkFunction(fn, USAGE);
  checkName(name, USAGE);
  checkOptions(options, "run.once", { key: "string", inDoubt: "any", ...ERROR_RULES });
  const inDoubt = checkInDoubt(options.inDoubt);
  const policy = { ...options, repeat: inDoubt !== "throw" };
  checkPolicy(policy, "Remove them, or remove inDoubt");
  const description = describeCall(name, input, options.key);
  const shown = { input, site: captureSite() };
  const call = { name, description, shown, decorated: false, maker: [fn], work: () => fn(input) } as const;
  return performEffect(journal, call, effectSuffix(name, input, options.key), {
    policy,
    lookup: typeof inDoubt === "function" ? () => inDoubt(input) : undefined,
    arguments: options.key === undefined ? "" : looseFingerprint([input]),
    keyDefinition: "",
  });
}

export function performEffect<T>(journal: Journal, call: Call<T>, suffix: string, rules: Rules<T>): Promise<T> {
  const { context, path, approvals } = journal;
  const { session, message, log } = context;
  const { policy, lookup } = rules;
  const key = runKey(message, suffix);
  const { inside } = journal.scope;
  const hasPaths = supports(message, "paths");
  const site = { name: call.name, key, inside };

  async function begin(key: string, standsFor = ""): Promise<BeginRecordResponse> {
    // A later attempt repeats a step that was not stored, so it must reach this effect, whatever its form or key.
    const [decorated, keyDefinition] = path.stepNotStored ? [true, ""] : [call.decorated, rules.keyDefinition];
    const request = {
      key,
      ownerLoss: policy.repeat && !standsFor ? OwnerLossPolicy.RETRY : OwnerLossPolicy.UNKNOWN,
      waitMs: BigInt(WAIT_MS),
      ...(supports(message, "effectNames") && call.description),
      ...(hasPaths && { placement: { decorated, keyDefinition, inside: inside.join("/"), standsFor } }),
    };
    for (;;) {
      context.throwIfEnded();
      const begun = await session
        .call("beginRecord", request, { timeoutMs: WAIT_MS + ANSWER_MS })
        .catch(throwAsRunEnded);
      if (begun.outcome !== BeginOutcome.IN_PROGRESS) return begun;
    }
  }

  async function happen(own: Own): Promise<T> {
    if (call.decorated && !hasPaths) throw effectsNotEnabled(quoted(call.name), message.featureLevel);
    if (inside.includes(callId(key))) {
      throw invalid(
        "key",
        `effect ${quoted(call.name)} calls itself, and would wait forever. Give the calls other keys`,
      );
    }
    journal.claim(call, key);
    const { keyDefinition, approval } = rules;
    const mustWait = (isLate = true) =>
      approvals.mustWait(site, approval && { ...approval, isNeeded: () => own(approval.isNeeded) }, isLate);
    // Ask before the record is begun, so that a crash cannot leave in doubt what was never approved.
    if ((approval || approvals.requests.size) && (await path.isNew(key)) && (await mustWait()))
      await approvals.wait(site);
    const admitted =
      rules.admission ??
      (await path.admit({ ...call.description, decorated: call.decorated, key, inside, keyDefinition }));
    const isLate = approvals.requests.size > 0; // An effect that is begun before the first request may continue.
    const begun = await path.begin(admitted.key, begin(admitted.key, admitted.standsFor));
    const { record } = begun;
    if (begun.outcome !== BeginOutcome.NEW || !record) return replayed(admitted.key, begun);
    const attempt = new Attempt(session, log, { key: admitted.key, attempt: record.attempt });
    if (admitted.hold) {
      await attempt.fail(admitted.hold, "held");
      throw holdError(admitted.hold);
    }
    if (message.hasEffects && record.attempt === 1 && !path.applies) {
      const risk = `run.once(${quoted(call.name)}) is new in a later attempt, and repeats an effect if the code has changed`;
      warnOnce(log, `new ${call.name}`, `${risk}. A function wrapped in effect() is held in that case`);
    }
    journal.arguments.set(key, rules.arguments);
    const mayHaveHappened = policy.repeat && (record.attempt > 1 || message.restored);
    attempt.untried = hasPaths && !mayHaveHappened;
    let waits: boolean;
    try {
      if (lookup && mayHaveHappened) {
        // Each lookup encloses its own steps. Otherwise it would replay the answer from before the last try.
        const look = () => journal.enter(key, () => journal.enter(`${key}/lookup/${record.attempt}`, lookup));
        const found = await own(() => new RequestLog().observe(look));
        if (found !== undefined && found !== null) {
          path.replayed.add(callId(key));
          return attempt.keep(found, policy);
        }
        attempt.untried = hasPaths;
      }
      waits = await mustWait(isLate);
      call.check?.();
      context.throwIfEnded(); // the process may have been frozen while it waited
    } catch (error) {
      await attempt.fail("the caller gave up before it began", "notDone");
      throw error;
    }
    if (waits) await attempt.fail("the run waits for an approval", "notDone").then(() => approvals.wait(site));
    try {
      const work = () => approvals.enclose(site, attempt.requests, () => journal.enter(key, call.work));
      const value = await own(() => attempt.perform(work, policy));
      if (attempt.returnedFailure) context.callLog.current.fail(attempt.returnedFailure);
      return value;
    } catch (error) {
      if (attempt.isUncertain) journal.doubts.set(key, { error, inside });
      throw error;
    }
  }

  function replayed(recordKey: string, begun: BeginRecordResponse): T {
    path.replayed.add(callId(key));
    if (call.shown) context.callLog.current.state = CallState.REUSED;
    const result = replay(recordKey, begun) as T;
    const first = journal.arguments.get(key) ?? rules.arguments;
    journal.arguments.set(key, first);
    if (first !== rules.arguments) {
      journal.conflict(call, "one key and different arguments", "Add what tells the calls apart to the key");
    }
    return result;
  }

  return journal.watch(call, CallKind.EFFECT, key, async (own) => {
    if (inside.some((id) => journal.abandoned.has(id))) {
      throw invalid("fn", `effect ${quoted(call.name)} has not started, because its tool has already failed`);
    }
    const running = { error: `${quoted(call.name)} still runs`, inside };
    journal.doubts.set(key, running);
    try {
      return await happen(own);
    } finally {
      if (journal.doubts.get(key) === running) journal.doubts.delete(key);
    }
  });
}
