/**
 * Decides which recorded loop of its identity (identity.ts) a loop continues. None may get another customer's turns.
 *
 * Rules
 *   * Loops with one identity are numbered. A loop that fails frees its number, so trying it again replays it.
 *   * A loop continues a recorded one whose prompt has the same input (prompts.ts).
 *   * It never continues one for other times than the current ones (times.ts), or whose tools had captured other data
 *     (loop-inputs.ts), unless a person has confirmed that.
 *   * It prefers one with the same inputs. With any other, it is held before its first turn.
 *   * A loop with other input continues only the sole loop of its caller, and only while that is unfinished.
 *   * Any other loop is new, and *replaces* a recorded one. decisions.ts keeps it from repeating that loop's effects. If a
 *     person settles such a hold as the same work, the replacement is withdrawn, and the recorded loop continues.
 *
 * Terms
 * - A *seat* is one numbered loop of the identity, recorded or new. The keys of its turns derive from its key.
 * - The *sole loop* is the only one that its caller has: there is no other seat, prompt or identity.
 * - A `prompt` that is a string is the digest of a system prompt. `ownPrompt` is that of the loop which is starting.
 */

import { setTimeout as delay } from "node:timers/promises";
import { invalid } from "../../base/arguments.js";
import { now } from "../../base/clock.js";
import { callId, digest, runKey } from "../../base/codec/keys.js";
import { quoted } from "../../base/descriptions.js";
import { CallNotice } from "../../base/generated/tenure/v1/job_pb.js";
import { checkInputs } from "../../durable/holds.js";
import { holdUnlessAccepted } from "../../durable/omitted-changes.js";
import { TOGETHER_MS } from "../../durable/path.js";
import type { RunState } from "../../durable/state.js";
import type { LoopInputs, RecordedInputs } from "./loop-inputs.js";
import { readNote, saveNote } from "./notes.js";
import { digestForKey, digestForOlderKey, digestParts, type Prompt, type PromptDigests } from "./prompts.js";
import { listMoments, mayReplay, readTimes, type Times } from "./times.js";

/** The times of a whole prompt, and of its built part. */
type InputTimes = readonly [whole: Times, built: Times];

/** What says which work a loop is for, besides the words of its prompt. */
interface Work {
  readonly times: InputTimes;
  readonly inputs: LoopInputs | undefined;
}

interface Input extends PromptDigests, RecordedInputs {
  /** Missing before release 0.10.0. */
  readonly times?: InputTimes;
  /** The run that has stored it. */
  readonly token: number;
  readonly replaces?: number;
}

/** One number among the loops of an identity. Steps store its prompt, its input and its end. */
export interface Seat {
  readonly key: string;
  readonly number: number;
  /** As in the loop's key. */
  readonly prompt: string;
  input?: Input;
  isTaken?: boolean;
  isFinished?: boolean;
  isWithdrawn?: boolean;
  /** The digests of the inputs with which a try of this attempt has left it. Another try may start with those. */
  afterFailure?: string | undefined;
  /** The turns that the cluster could not store. The handler may try the loop again in this attempt. */
  readonly unstored: Map<string, unknown>;
}

/** The loops of one identity in one attempt. */
export class Numbering {
  readonly #seats: Seat[] = [];
  /** For each prompt of this attempt, the recorded prompt that it stands for. */
  readonly #recordedPromptOf = new Map<string, string>();
  /** The prompts that have waited for a better claim. */
  readonly #waitingPrompts = new Set<string>();
  #loaded: Promise<void> | undefined;

  /** `isAlone` returns false once the caller has loops of other identities. */
  constructor(
    private readonly state: RunState,
    private readonly identity: string,
    private readonly agent: string,
    private readonly isAlone: () => boolean,
  ) {}

  /**
   * Takes the recorded seat that a loop continues, or a new one. Adds a notice if the prompt has changed.
   * `otherValues` names the fields that may have given the loop a new identity.
   */
  async take(prompt: Prompt, inputs?: LoopInputs, otherValues: string[] = []): Promise<Seat> {
    this.#loaded ??= this.#loadSeats();
    await this.#loaded;

    // A loop that an older release has recorded has no input, and another digest of the same prompt.
    const older = digestForOlderKey(prompt);
    const hasOlderKey = this.#seats.some((each) => !each.input && each.prompt === older);
    const ownPrompt = hasOlderKey ? older : digestForKey(prompt);
    const digests = digestParts(prompt);
    const timesOf = (text: string) => readTimes(listMoments(text), now() - this.state.context.receivedAt);
    const work: Work = { times: [timesOf(prompt.text), timesOf(prompt.built)], inputs };

    const standsFor = await this.#matchPrompt(ownPrompt, digests, work);
    const listOther = (seat?: Seat) => inputs?.listOther(seat?.input, seat?.afterFailure) ?? [];
    const find = (): Seat | undefined => {
      const free = this.#listFree().filter((each) => each.prompt === standsFor && this.#fits(each, work));
      const equal = free.filter((each) => !listOther(each).length);
      // The digest omits dates, so prefer the seat that was recorded for the same ones.
      return equal.find((each) => each.input?.dates === digests.dates) ?? equal[0] ?? free[0];
    };
    // A concurrent loop that starts a little later may have exactly the recorded inputs.
    if (listOther(find()).length) await delay(TOGETHER_MS);
    const recorded = find();
    const seat = recorded ?? this.#addSeat(standsFor);
    seat.isTaken = true;
    if (!recorded) await this.#saveNew(seat, digests, work);

    const { key, input } = seat;
    const { facts } = this.state;
    const loop = { agent: this.agent, other: otherValues, inputs };
    if (input?.replaces !== undefined) {
      facts.replacedLoops.set(input.token, { ...loop, other: listOther(this.#seats[input.replaces]) });
    }
    if (inputs && !recorded && !facts.newLoop?.other.length) facts.newLoop = loop;
    if (recorded && !this.#isConfirmed(seat)) await this.#holdForInputs(seat, listOther(seat), inputs);
    const hasOtherDates = input && input.dates !== digests.dates;
    const hasOtherInput = ownPrompt !== seat.prompt && !hasSameInput(seat, digests);
    if (hasOtherDates || hasOtherInput) {
      this.state.notices.add(CallNotice.OTHER_PROMPT, { key, name: this.agent, detail: "" });
    }
    // Today's date stays a notice, because any retry can pass midnight. Other input can name another customer.
    if (hasOtherInput && !this.#isConfirmed(seat)) await this.#holdForPrompt(seat);
    return seat;
  }

  /** Returns whether a person has confirmed that a loop with another prompt is the same work as this seat's. */
  #isConfirmed(seat: Seat): boolean {
    return this.#seats.some((each) => each.isWithdrawn && each.input?.replaces === seat.number);
  }

  /** Returns whether a seat is for the same work, or is confirmed. A time may differ if it was the current one in both. */
  #fits(seat: Seat, { times: [whole, built], inputs }: Work): boolean {
    const recorded = seat.input?.times;
    const fitsTimes = !recorded || mayReplay(recorded[0], whole) || mayReplay(recorded[1], built);
    return (fitsTimes && !inputs?.isOtherWork(seat.input, seat.afterFailure)) || this.#isConfirmed(seat);
  }

  async #holdForInputs(seat: Seat, other: string[], inputs: Work["inputs"]): Promise<void> {
    const about = { key: runKey(this.state.context.message, `loop-${seat.key}`), name: this.agent, detail: "loop" };
    await checkInputs(this.state, about, other, { inputs, owner: "adapter" }).catch((error) => {
      seat.isTaken = false; // Otherwise another try of the loop would record a new one.
      throw error;
    });
  }

  #holdForPrompt(seat: Seat): Promise<never> | undefined {
    const { state, agent } = this;
    const why = [
      `the prompt of agent ${agent} has changed in more than a date, so its recorded turns may be about other work`,
      "Accepting continues those turns under the new prompt",
      "Load the prompt's data in a step, or name the work with the adapter's { key }",
      "Add a key only once no such loop is unfinished, because a new key starts it again",
    ].join(". ");
    const key = runKey(state.context.message, `loop-${seat.key}`);
    const holding = holdUnlessAccepted(state, { key, name: agent, detail: "" }, why);
    if (holding) seat.isTaken = false; // Otherwise another try of the loop would record a new one.
    return holding;
  }

  /** Records that the handler gets the loop's result. Only a sole loop's end matters, and that has number 0. */
  async finish(seat: Seat): Promise<void> {
    if (seat.number === 0 && seat.input && !seat.isFinished) await this.#saveStep(stepNameOf(seat, "end"), true);
    seat.isFinished = true;
  }

  #listFree(): Seat[] {
    return this.#seats.filter((each) => !each.isTaken && !each.isWithdrawn);
  }

  /** Returns the free seats whose prompt no prompt of this attempt stands for. */
  #listUnclaimed(): Seat[] {
    const claimed = new Set(this.#recordedPromptOf.values());
    return this.#listFree().filter((each) => !claimed.has(each.prompt));
  }

  #addSeat(prompt: string): Seat {
    const number = this.#seats.length;
    const seat = { key: digest([this.identity, number, prompt]), number, prompt, unstored: new Map() };
    this.#seats.push(seat);
    return seat;
  }

  /** Returns the recorded prompt that a prompt of this attempt stands for. */
  async #matchPrompt(ownPrompt: string, digests: PromptDigests, work: Work): Promise<string> {
    const prompts = this.#recordedPromptOf;
    const isNewPrompt = !prompts.has(ownPrompt);
    const isTakenByOtherPrompt = isNewPrompt && [...prompts.values()].includes(ownPrompt);
    if (isTakenByOtherPrompt) {
      const problem = `two loops of agent ${quoted(this.agent)} differ only in their system prompts`;
      throw invalid("key", `${problem}, so one may have the other's turns. Pass { key } to the adapter`);
    }
    if (isNewPrompt && this.#findContinued(ownPrompt, digests, work)) {
      // A concurrent loop that starts a little later may have exactly the recorded prompt.
      this.#waitingPrompts.add(ownPrompt);
      await delay(TOGETHER_MS);
    }
    // Search again, because other loops may have taken seats during the delay.
    let standsFor = prompts.get(ownPrompt);
    standsFor ??= this.#findContinued(ownPrompt, digests, work)?.prompt ?? ownPrompt;
    prompts.set(ownPrompt, standsFor);
    return standsFor;
  }

  /** Returns the recorded loop that a loop continues although its prompt differs. */
  #findContinued(ownPrompt: string, digests: PromptDigests, work: Work): Seat | undefined {
    const hasExactMatch = this.#listUnclaimed().some((each) => each.prompt === ownPrompt);
    const unclaimed = this.#listUnclaimed().filter((each) => this.#fits(each, work));
    if (!unclaimed.length || hasExactMatch) return undefined;

    // The first match wins: the same text at another time, the same input, an operator's decision, the sole loop.
    const isOnlyPrompt = [...this.#recordedPromptOf.keys(), ...this.#waitingPrompts].every(
      (each) => each === ownPrompt,
    );
    const alike = unclaimed.filter((each) => hasSameInput(each, digests));
    const atOtherTime = alike.find((each) => digests.whole && each.input?.whole === digests.whole);
    if (atOtherTime) return atOtherTime;

    // A deploy has edited the constant part of the prompt. The built part identifies the loop, unless several recorded
    // prompts share it. An empty built part is enough only if this attempt has no other prompt.
    const isUnambiguous = new Set(alike.map((each) => each.prompt)).size === 1;
    if (isUnambiguous && (isOnlyPrompt || digests.built)) return alike[0];

    const confirmed = this.#findConfirmed(ownPrompt, unclaimed);
    if (confirmed) return confirmed;

    const isSoleLoop = this.isAlone() && isOnlyPrompt && this.#seats.length === 1;
    return isSoleLoop ? unclaimed.find((each) => !each.isFinished) : undefined;
  }

  /** Returns a recorded loop whose replacement was withdrawn, preferably a replacement with this prompt. */
  #findConfirmed(ownPrompt: string, unclaimed: Seat[]): Seat | undefined {
    const withdrawn = this.#seats.filter((each) => each.isWithdrawn);
    const withOwnPrompt = withdrawn.filter((each) => each.prompt === ownPrompt);
    const others = withdrawn.filter((each) => each.prompt !== ownPrompt);
    for (const { input } of [...withOwnPrompt, ...others]) {
      const replaced = unclaimed.find((each) => each.number === input?.replaces);
      if (replaced) return replaced;
    }
    return undefined;
  }

  /**
   * Stores a new seat. It replaces one for other work, or else an unclaimed one, that no other loop replaces. A
   * constant prompt needs no digests, which saves its loop two commits.
   */
  async #saveNew(seat: Seat, digests: PromptDigests, work: Work): Promise<void> {
    const replaced = new Set(this.#seats.filter((each) => each.isTaken).map((each) => each.input?.replaces));
    const forOtherWork = this.#listFree().filter((each) => each.prompt === seat.prompt);
    const replaces = [...forOtherWork, ...this.#listUnclaimed()].find((each) => !replaced.has(each.number))?.number;
    const isConstantPrompt = !digests.built && !digests.dates && !work.times[1].moments?.length;
    const inputs = work.inputs?.write();
    if (!isConstantPrompt || inputs || replaces !== undefined) {
      seat.input = {
        ...digests,
        ...inputs,
        times: work.times,
        token: Number(this.state.context.message.token),
        replaces,
      };
      await this.#saveStep(stepNameOf(seat, "input"), seat.input);
    }
    // This step makes the seat exist for `#loadSeats`, so it is saved last.
    await this.#saveStep(seat.number, seat.prompt);
  }

  /** Rebuilds the recorded seats from their steps, up to the first number that has none. */
  async #loadSeats(): Promise<void> {
    const { path, replay } = this.state;
    await replay.load();
    for (let number = 0; ; number++) {
      // The step that is named by a seat's number holds its prompt.
      const start = await this.#readStep<string>(number);
      if (!start.value) return;
      const seat = this.#addSeat(start.value);
      seat.input = (await this.#readStep<Input>(stepNameOf(seat, "input"))).value;
      seat.isWithdrawn = seat.input?.replaces !== undefined && path.facts.isSameWorkConfirmed(seat.input.token);

      // Whether a loop has finished matters only for a sole loop, which has number 0.
      if (number > 0) continue;
      // After another effect, the handler has moved on, even if the loop has failed or has no record of its end.
      const hasMovedOn = path.facts.hasEffectOutside(callId(seat.key), start.savedMs);
      seat.isFinished = hasMovedOn || (await this.#readStep(stepNameOf(seat, "end"))).savedMs > 0n;
    }
  }

  #readStep<T>(name: string | number): Promise<{ value?: T; savedMs: bigint }> {
    return readNote<T>(this.state, `loop-${this.identity}-${name}`);
  }

  #saveStep(name: string | number, value: unknown): Promise<unknown> {
    return saveNote(this.state, this.agent, `loop-${this.identity}-${name}`, value);
  }
}

/**
 * Names the step with a seat's "input" or "end". That includes the prompt, because after a crash before the seat is
 * stored, another prompt can get its number.
 */
const stepNameOf = ({ number, prompt }: Seat, name: string): string => `${number}-${name}-${prompt.slice(0, 8)}`;

/** Returns whether a prompt differs from the recorded one only in times, or in the part that is code. */
function hasSameInput({ input }: Seat, { whole, built }: PromptDigests): boolean {
  const differsOnlyInTimes = whole !== "" && whole === input?.whole;
  const hasSameBuiltPart = built === (input?.built ?? "");
  return differsOnlyInTimes || hasSameBuiltPart;
}
