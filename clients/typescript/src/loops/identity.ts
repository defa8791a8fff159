/**
 * Decides which recorded loop an agent loop continues. No loop may get the turns of another customer's.
 *
 * The enclosing call, the agent's name and the subject identify a loop, and loops with one identity are numbered. The
 * system prompt, without the times in it, only decides which of them gets which number.
 */

import { setTimeout as delay } from "node:timers/promises";
import { invalid } from "../arguments.js";
import { describeCall, quoted } from "../effects/descriptions.js";
import { isPlainObject } from "../effects/json.js";
import { digest, runKey } from "../effects/keys.js";
import { TOGETHER_MS } from "../effects/path.js";
import type { RunState } from "../effects/state.js";
import { performStep } from "../effects/steps.js";
import { Run } from "../run.js";

const DEPTH_MAX = 4;
/** The properties that count in a nested instance, which may as well be a customer as a connection. */
const NAMES = /^(_?id|uuid|name|email)$|(Id|_id)$/;
const TIMES = /\b\d{4}-\d\d-\d\dT?|\d{1,2}:\d\d(:\d\d(\.\d+)?)?|\b\d{13}\b/g;

/** Returns the names, numbers and IDs in `data`. Omits clocks, and the changing state of clients and fakes. */
export function plainValues(data: unknown, depth = DEPTH_MAX): unknown {
  if (typeof data === "number") return Number.isInteger(data) && !(data > 1.5e12 && data < 4e12) ? data : undefined;
  if (typeof data === "string" || typeof data === "bigint" || typeof data === "boolean") return data;
  if (!depth || typeof data !== "object" || data === null || ArrayBuffer.isView(data)) return undefined;
  if (data instanceof Run) return undefined; // Its ID is new in every attempt.
  const isData = isPlainObject(data) || Array.isArray(data);
  const found = Object.entries(data)
    .filter(([name]) => name === "_id" || !name.startsWith("_"))
    .filter(([name, each]) => isData || (!Array.isArray(each) && (depth === DEPTH_MAX || NAMES.test(name))))
    .map(([name, each]) => [name, plainValues(each, depth - 1)])
    .filter(([, each]) => each !== undefined);
  return found.length ? Object.fromEntries(found) : undefined;
}

/** One number among the loops of an identity. A step stores its prompt. */
export interface Place {
  readonly key: string;
  readonly prompt: string;
  isTaken: boolean;
  /** The turns that the cluster could not store. The handler may try the loop again in this attempt. */
  readonly unstored: Map<string, unknown>;
}

/** The loops of one identity in one attempt. */
export class Numbering {
  readonly #places: Place[] = [];
  /** For each prompt of this attempt, the recorded prompt that it stands for. */
  readonly #prompts = new Map<string, string>();
  #loaded: Promise<void> | undefined;

  constructor(
    private readonly state: RunState,
    private readonly identity: string,
    private readonly agent: string,
  ) {}

  async take(systemPrompt: string): Promise<Place> {
    this.#loaded ??= this.#load();
    await this.#loaded;
    const [own, prompts] = [digest(systemPrompt.replace(TIMES, "")), this.#prompts];
    if (!prompts.has(own) && [...prompts.values()].includes(own)) {
      const problem = `two loops of agent ${quoted(this.agent)} differ only in their system prompts`;
      throw invalid("key", `${problem}, so one may have the other's turns. Pass { key } to the adapter`);
    }
    prompts.set(own, prompts.get(own) ?? own);
    // A concurrent loop that starts a little later may have exactly the recorded prompt.
    if (this.#findChangedPrompt()) await delay(TOGETHER_MS);
    const prompt = this.#findChangedPrompt() ?? prompts.get(own) ?? own;
    prompts.set(own, prompt);
    const place = this.#places.find((each) => each.prompt === prompt && !each.isTaken) ?? this.#add(prompt);
    place.isTaken = true;
    await this.#step(this.#places.indexOf(place), prompt);
    return place;
  }

  /** Returns the only recorded prompt, if this attempt has only one other prompt. */
  #findChangedPrompt(): string | undefined {
    const [recorded, ...others] = new Set(this.#places.map((each) => each.prompt));
    const present = new Set(this.#prompts.values());
    return recorded && !others.length && present.size === 1 && !present.has(recorded) ? recorded : undefined;
  }

  async #load(): Promise<void> {
    for (let prompt = await this.#step(0); prompt; prompt = await this.#step(this.#places.length)) this.#add(prompt);
  }

  #add(prompt: string): Place {
    const place = {
      key: digest([this.identity, this.#places.length, prompt]),
      prompt,
      isTaken: false,
      unstored: new Map(),
    };
    this.#places.push(place);
    return place;
  }

  /** Returns the stored prompt of a place. If there is none, stores `prompt` unless it is empty. */
  #step(number: number, prompt = ""): Promise<string> {
    const { state, agent: name } = this;
    const description = describeCall(name, undefined, "start");
    const call = {
      name,
      description,
      decorated: true,
      maker: [Numbering],
      work: () => prompt,
      keeps: Boolean,
    } as const;
    return performStep<string>(state, call, runKey(state.context.message, `loop-${this.identity}-${number}`));
  }
}
