/**
 * One run of an agent, as steps and effects. An adapter passes each model call and each tool call through a `Loop`.
 *
 * A model call is a step, identified by its loop and its turn. A turn that is asked again starts a new branch, so the
 * later turns of the old one are not replayed. A kill, a deferral, a doubt or any other error of Tenure stops the loop:
 * every later call throws it too, and the run cannot succeed.
 *
 * A *turn* is one model call. The loop's seat (numbering.ts) is the recorded or new loop whose keys it uses.
 */

import { digest, identify, runKey } from "../../base/codec/keys.js";
import { describeCall, quoted } from "../../base/descriptions.js";
import { CallKind } from "../../base/generated/tenure/v1/job_pb.js";
import { Inputs, type Root } from "../../base/inputs/inputs.js";
import { get } from "../../base/properties.js";
import type { DurableRun } from "../../durable/attachment.js";
import { settleChanges } from "../../durable/call-changes.js";
import type { Call } from "../../durable/calls.js";
import type { FirstValues } from "../../durable/changes/restorer.js";
import { performEffect } from "../../durable/effects.js";
import type { Entry } from "../../durable/journal/entries.js";
import type { Scope } from "../../durable/state.js";
import { performStep } from "../../durable/steps.js";
import { currentRun } from "../../jobs/current.js";
import { isRun, toolContexts } from "../../jobs/marks.js";
import { omitPaths } from "./identity.js";
import type { LoopInputs } from "./loop-inputs.js";
import { Numbering, type Seat } from "./numbering.js";
import { NO_PROMPT, type Prompt } from "./prompts.js";
import { noteFirstValues } from "./shared-data.js";
import { findStop, keepsError, performTool, type ToolCall } from "./tools.js";
import { Variants } from "./variants.js";

/** The loops directly inside each call, by their identities. */
const numberings = new WeakMap<Scope, Map<string, Numbering>>();
/** The variants of the loops directly inside each call, by their identities without a context. */
const variants = new WeakMap<Scope, Map<string, Variants>>();
const HOLD = { policy: { repeat: false }, arguments: "", keyDefinition: "" };

/** The stored form of a turn. */
type RecordedTurn<T> = [branch: string, response: T];

/** What a loop without a key has besides its messages. */
interface Given {
  readonly inputs: LoopInputs;
  /** The plain values of each context, which are part of its identity. */
  readonly values: Root[];
}

export class Loop {
  readonly #scope: Scope;
  readonly #firstValues: FirstValues;
  readonly #identity: string;
  #numbering: Numbering;
  #takingSeat: Promise<Seat> | undefined;
  #seat: Seat | undefined;
  readonly #failedTries: Entry[] = [];
  #turnNumber = 0;
  #openTools = 0;
  /** The token of the run that asked the last turn. It is part of the next turn's key. */
  #branch = "";
  #holdsSeat = false;
  #hasAskedModel = false;
  #stopError: unknown;

  /** Create this in the context from which the agent was started. `subject` tells its loops apart. */
  constructor(
    private readonly run: DurableRun,
    private readonly agent: string,
    private readonly subject: unknown,
    private readonly hasKey: boolean,
    private readonly given?: Given,
  ) {
    this.#scope = run.state.scope;
    this.#firstValues = this.#scope.loop?.firstValues ?? new WeakMap();
    run.state.handOver.isExpected = true;

    this.#identity = this.#identify(given?.inputs.varies);
    this.#numbering = this.#findNumbering(this.#identity);
  }

  /** Returns the loop's identity, without the fields of its contexts that `varies` names. */
  #identify(varies: readonly string[] = []): string {
    const values = this.given?.values.map(({ names: [name = ""], value }) =>
      get(omitPaths({ [name]: value }, varies), name),
    );
    const own = identify(
      values ? [this.subject, values] : this.subject,
      `change the key of agent ${quoted(this.agent)}`,
      "key",
    );
    return digest([this.agent, own, this.#scope.inside.at(-1) ?? ""]);
  }

  /** The loops of one identity inside one call share a `Numbering`, which gives each its seat. */
  #findNumbering(identity: string): Numbering {
    const loops = numberings.get(this.#scope) ?? new Map<string, Numbering>();
    const isOnlyIdentity = () => loops.size === 1;
    const numbering = loops.get(identity) ?? new Numbering(this.run.state, identity, this.agent, isOnlyIdentity);
    numberings.set(this.#scope, loops.set(identity, numbering));
    return numbering;
  }

  async #takeSeat(systemPrompt: Prompt): Promise<Seat> {
    // A key alone identifies the loop, so its prompt is not compared.
    if (!this.given) return this.#numbering.take(this.hasKey ? NO_PROMPT : systemPrompt);
    const { inputs, values } = this.given;
    const group = digest([this.agent, this.subject, this.#scope.inside.at(-1) ?? ""]);
    const groups = variants.get(this.#scope) ?? new Map<string, Variants>();
    const related = groups.get(group) ?? new Variants(this.run.state, this.agent, group);
    variants.set(this.#scope, groups.set(group, related));
    await inputs.readBlobs();
    const whole = inputs.varies.length ? this.#identify() : this.#identity;
    const { identity, other } = await related.choose(this.#identity, whole, new Inputs(values, inputs.options));
    this.#numbering = this.#findNumbering(identity);
    return this.#numbering.take(systemPrompt, inputs, other);
  }

  get hasStarted(): boolean {
    return this.#takingSeat !== undefined;
  }

  /** Throws the error that has stopped the loop. */
  check(): void {
    if (this.#stopError) throw this.#stopError;
  }

  /** Records that the loop is over. An adapter calls this before the handler gets the loop's result. */
  async finish(): Promise<void> {
    if (this.#holdsSeat && !this.#stopError)
      await this.#enter("step", NO_PROMPT, (seat) => this.#numbering.finish(seat));
  }

  /**
   * Frees the loop's seat, so that a retry replays its turns.
   * With `failure`, the run succeeds only after that retry.
   */
  fail(failure?: { error: unknown }): void {
    const { state } = this.run;
    if (this.#seat && this.#holdsSeat) this.#seat.isTaken = false;
    if (this.#seat && !this.#seat.isTaken) this.#seat.afterFailure = this.given?.inputs.writeAgain();
    this.#holdsSeat = false;
    if (!failure) return;
    // Under the seat's key, so that `turn` drops this rejection if the loop is tried again.
    const key = this.#seat?.key ?? Symbol();
    const error = this.#stopError ?? failure.error;
    state.resume(this.#scope, () => state.reject(key, error));
  }

  /** Returns the next turn's stored response, or calls `ask` and stores its result. A stream's error is a stop. */
  turn<T>(systemPrompt: Prompt, ask: () => Promise<T>, isStream = false): Promise<T> {
    const { state, context } = this.run;
    return this.#enter("step", systemPrompt, async (seat) => {
      const suffix = `turn-${digest([seat.key, this.#turnNumber, this.#branch])}`;
      const key = runKey(context.message, suffix);
      const description = describeCall(this.agent, undefined, `turn ${this.#turnNumber + 1}`);
      const work = async (): Promise<RecordedTurn<T>> => {
        const unstored = seat.unstored.get(key);
        if (unstored) return unstored as RecordedTurn<T>;
        return [String(context.message.token), await ask()];
      };
      const call = { name: this.agent, description, callee: { fn: Loop }, work } as const;

      // The loop is running, so the failure that `fail` has noted for an earlier try no longer stands.
      state.forget(seat.key);
      const step = {
        ...call,
        onMissing: (lostMs: bigint) => this.#holdIfLost(seat, call, suffix, lostMs),
        keepsError: isStream ? undefined : keepsError,
        shown: { kind: CallKind.MODEL },
      };
      const recorded = await this.#tryTurn(performStep(state, step, key));

      const isStored = state.storedSteps.has(key);
      if (!isStored) seat.unstored.set(key, recorded);
      const [branch, response] = recorded;
      this.#turnNumber += 1;
      this.#branch = branch;
      return response;
    });
  }

  /** Handles a turn without a stored response: holds the occurrence if effects have followed a lost response. */
  async #holdIfLost<T>(seat: Seat, call: Call<T>, suffix: string, lostMs: bigint): Promise<void> {
    const { state, context } = this.run;
    const isInMemory = seat.unstored.has(runKey(context.message, suffix));
    if (isInMemory) return;
    if (this.#hasAskedModel) return; // The loop is on a new branch, whose turns no earlier attempt had.
    // The hold has its own key. Otherwise its record, once settled, would be loaded as the turn's response.
    const hold = { ...call.description, key: runKey(context.message, `${suffix}-lost`) };
    const admission = await state.path.findLostTurn(hold, seat.key, lostMs);
    if (admission) await performEffect(state, call, `${suffix}-lost`, { ...HOLD, admission });
    this.#hasAskedModel = true;
  }

  /** Awaits one try of a turn. A success forgets the failed tries, which the framework has hidden from the handler. */
  async #tryTurn<T>(response: Promise<T>): Promise<T> {
    const { thrown, journal } = this.run.state.replay;
    try {
      await response;
    } catch (error) {
      const entry = thrown.get(error)?.at(-1);
      if (entry) this.#failedTries.push(entry);
      throw error;
    }
    for (const entry of this.#failedTries.splice(0)) journal.discardError(entry);
    return response;
  }

  /** Returns the result of a tool call of the last turn, or a `Told`. */
  tool(systemPrompt: Prompt, call: ToolCall): Promise<unknown> {
    const { state } = this.run;
    return this.#enter("effect", systemPrompt, async ({ key }) => {
      toolContexts.set(call.context, key);
      // The objects whose changes are recorded: this tool's context, and those of the tools around its loop.
      const roots = [...(this.#scope.loop?.roots ?? [])];
      if (typeof call.state === "object" && call.state && !isRun(call.state)) roots.push(call.state);
      for (const root of roots) noteFirstValues(this.#firstValues, root);
      const loop = roots.length ? { key, roots, firstValues: this.#firstValues } : undefined;
      const scope = { ...state.scope, loop, isInLoop: true };

      const which = digest([key, this.#turnNumber, call.index, call.name, call.input]);
      this.#openTools++;
      const result = await state.resume(scope, () => performTool(state, which, call));
      // A tool that has thrown stays open, because its loop has stopped.
      this.#openTools--;
      // A replayed change may wait for that of a parallel tool. After the last tool, it is applied or causes a hold.
      if (this.#openTools === 0) await settleChanges(state, (each) => each.loop.key === key);
      return result;
    });
  }

  /** Runs `work` inside the loop's seat, which the first call takes. An error frees it, and may stop the loop. */
  async #enter<T>(kind: "step" | "effect", systemPrompt: Prompt, work: (seat: Seat) => Promise<T>): Promise<T> {
    const { state } = this.run;
    const inLoop = async (): Promise<T> => {
      this.#takingSeat ??= this.#takeSeat(systemPrompt);
      const seat = await this.#takingSeat;
      this.#seat = seat;
      this.#holdsSeat = true;
      seat.isTaken = true;
      return state.enter(seat.key, () => work(seat));
    };
    this.check();
    try {
      // The framework may call from any async context, so return to the run and the scope that started the loop.
      const start = () => state.calls.start(`the loop of ${this.agent}`, inLoop, kind);
      return await currentRun.run(this.run, () => state.resume(this.#scope, start));
    } catch (error) {
      // A tool call ("effect") throws only errors that must stop the loop.
      // A model's ordinary error is left to the framework's retries.
      this.#stopError ??= kind === "effect" ? error : findStop(error);
      this.fail(this.#stopError ? { error } : undefined);
      throw this.#stopError ?? error;
    }
  }
}
