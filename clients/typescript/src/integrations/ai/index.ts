/**
 * Makes the agent loops of the Vercel AI SDK, from version 6, survive a crash.
 *
 * The adapter wraps the SDK's functions instead of their settings. That gives each invocation a state of its own, shows
 * how it ends, and keeps the types of every version, which a wrapper of settings loses as soon as they have a callback.
 */

import { isAnyArrayBuffer } from "node:util/types";
import type { ModelMessage, ToolSet } from "ai";
import { checkOptions, invalid, wrongValue } from "../../base/arguments.js";
import { digest } from "../../base/codec/keys.js";
import { quoted } from "../../base/descriptions.js";
import { readVaries } from "../../base/inputs/inputs.js";
import { rememberModules } from "../../base/own-modules.js";
import { get } from "../../base/properties.js";
import { currentDurableRun, type DurableRun } from "../../durable/attachment.js";
import { share } from "../../durable/changes/sharing.js";
import { currentRun } from "../../jobs/current.js";
import { Loop } from "../../models/loops/loop.js";
import { LoopInputs } from "../../models/loops/loop-inputs.js";
import { identifyData } from "../../models/loops/shared-data.js";
import { type Model, missingFeature, recordModel, resolveModel } from "./models.js";
import { type OpenCalls, recordTool } from "./tools.js";

/** The options of `durable`. */
export interface DurableOptions {
  /** The agent's name. Defaults to `id` in the settings, or "agent". */
  name?: string;
  /**
   * Identifies the loop in place of its messages, its context and the variables that its tools capture. It is plain
   * data, or a function of the call's settings, which include the `options` of an agent's call.
   */
  // biome-ignore lint/suspicious/noExplicitAny: their type differs between versions of the SDK
  key?: string | number | bigint | readonly unknown[] | Record<string, unknown> | ((settings: any) => unknown);
  /**
   * The names of the tools that make only one write, such as those of an MCP server. It means the same as an effect's
   * `oneWrite`. A tool that is wrapped in `effect` takes the option there.
   */
  oneWrite?: readonly string[];
  /**
   * Without `key`, a replay must have the same context, and tools that capture the same data. This names what may differ:
   * a field (`"context.requestId"`, `"toolsContext.refund.trace"`, `"options.trace"`), a variable that a tool captures,
   * or all that one tool captures (`"tools.search"`).
   */
  varies?: string | readonly string[];
}

type StopCondition = (progress: unknown) => boolean | PromiseLike<boolean>;

interface Settings {
  id?: string;
  prompt?: string | ModelMessage[];
  messages?: ModelMessage[];
  tools?: ToolSet;
  stopWhen?: StopCondition | StopCondition[];
  prepareStep?: (step: { model: Model }) => Promise<{ model?: Model | string } | undefined>;
  experimental_prepareStep?: Settings["prepareStep"];
  prepareCall?: (call: Settings) => Promise<Settings | undefined>;
}

/**
 * Starts a loop, and returns the settings that record it. `call` is what the user has passed to an agent, and
 * `constant` the instructions of an agent that was built outside the run.
 */
type Adapt = (settings: Settings, call?: Settings, constant?: unknown) => Settings;
type Generate = (settings: Settings) => unknown;
type AgentClass = new (settings: Settings) => { generate(call: object): unknown; stream(call: object): unknown };

const CONTEXTS = ["experimental_context", "runtimeContext", "toolsContext"];
const VARYING = 'inputs of a loop, such as "context.requestId"';
const adapted = new WeakSet<object>();

/**
 * Wraps `generateText`, `streamText` or the class `ToolLoopAgent`. In a run, each model call is then a step, and each
 * tool call is an effect. Outside a run, nothing changes.
 *
 * Without the option `key`, the system prompt helps to identify the loop, unless it belongs to an agent that was built
 * outside the run. A generator cannot be a `step`, so mark one that only reads with
 * `metadata: { annotations: { readOnlyHint: true } }`. The SDK's `needsApproval` only ends the loop early; use an
 * effect's `approval`. A failed model call of `streamText` fails the run, unless the handler runs that loop again.
 */
export function durable<T extends ((settings: never) => unknown) | (new (settings: never) => object)>(
  target: T,
  options: DurableOptions = {},
): T {
  checkOptions(options, "durable", { name: "string", key: "any", oneWrite: "any", varies: "any" });
  readVaries(options.varies, VARYING);
  const { oneWrite = [] } = options;
  if (!Array.isArray(oneWrite) || oneWrite.some((each) => typeof each !== "string")) {
    throw wrongValue("oneWrite", 'an array of the names of tools, such as ["refund"]', oneWrite);
  }
  if (typeof target !== "function" || adapted.has(target)) {
    throw wrongValue("the argument of durable", "the SDK's own generateText, streamText or ToolLoopAgent", target);
  }
  const isAgentClass = get(target, "prototype", "generate");
  const wrapped = isAgentClass ? wrapAgent(target as AgentClass, options) : wrapFunction(target as Generate, options);
  adapted.add(wrapped);
  return wrapped as unknown as T;
}

function wrapFunction(generate: Generate, options: DurableOptions): Generate {
  return (settings) => invoke(options, (adapt) => generate(adapt ? adapt(settings) : settings));
}

/** Returns a subclass whose calls in a run are each recorded as a loop. */
function wrapAgent(Agent: AgentClass, options: DurableOptions): AgentClass {
  return class extends Agent {
    readonly #settings: Settings;
    readonly #constant: unknown;

    constructor(settings: Settings) {
      super(settings);
      this.#settings = settings;
      if (currentRun.getStore()) return;
      // An agent from outside a run serves all runs. Its instructions are code, and its contexts are never restored.
      this.#constant = get(settings, "instructions");
      share(CONTEXTS.map((each) => get(settings, each)));
    }

    override generate(call: object): unknown {
      return invoke(options, (adapt) => (adapt ? this.#copy(adapt).generate(call) : super.generate(call)));
    }

    override stream(call: object): unknown {
      return invoke(options, (adapt) => (adapt ? this.#copy(adapt).stream(call) : super.stream(call)));
    }

    /** Returns an agent for one invocation, whose settings are adapted after the user's own `prepareCall`. */
    #copy(adapt: Adapt) {
      const prepareCall = async (call: Settings) => {
        const prepared = await this.#settings.prepareCall?.(call);
        return adapt(prepared ?? call, call, this.#constant);
      };
      return new Agent({ ...this.#settings, prepareCall });
    }
  };
}

/** Calls the SDK through `start`, and ends the loop with that call. Outside a run, `start` gets no `adapt`. */
function invoke(options: DurableOptions, start: (adapt?: Adapt) => unknown): unknown {
  const run = currentDurableRun();
  if (!run) return start();
  let loop: Loop | undefined;
  const result = start((settings, call = settings, constant = undefined) => {
    const generatesObject = "schema" in settings || typeof get(settings, "output") === "string";
    if (generatesObject) {
      throw invalid(
        "output",
        "durable does not support generateObject or streamObject. Pass Output.object() to generateText or streamText",
      );
    }
    loop = startLoop(run, options, settings, call);
    return recordCalls(loop, settings, constant, options.oneWrite);
  });

  // A stream is returned before it ends. Its last turn or its stop condition finishes the loop.
  if (!(result instanceof Promise)) return result;
  const fail = (error: unknown): never => {
    loop?.fail();
    throw error;
  };
  const finish = async (value: unknown): Promise<unknown> => {
    // An older SDK ignores `prepareCall`, which creates the loop, or `prepareStep`, which starts it.
    if (!loop) throw missingFeature("the setting prepareCall");
    const isStream = "textStream" in Object(value);
    if (isStream) return value;
    if (!loop.hasStarted) throw missingFeature("the setting prepareStep");
    await loop.finish();
    return value;
  };
  // The SDK turns a tool's error into text, so the error that has stopped the loop is thrown here.
  return result.then(finish, fail).finally(() => loop?.check());
}

/** Creates a loop that is identified by its key, or else by its messages and the plain values of its contexts. */
function startLoop(run: DurableRun, { name, key, varies }: DurableOptions, settings: Settings, call: Settings): Loop {
  const agent = name || call.id || "agent";
  const hasKey = key !== undefined;
  if (hasKey) {
    const own = typeof key === "function" ? key(call) : key;
    if (own == null) throw invalid("key", `the key of agent ${quoted(agent)} has no value in this call`);
    return new Loop(run, agent, ["key", own], hasKey);
  }
  const { state } = run;
  const contexts = [...CONTEXTS, "options"].map((id) => {
    const value = get(id === "options" ? call : settings, id);
    return { id, names: [/^(experimental_|runtime)/.test(id) ? "context" : id], value };
  });
  const names = readVaries(varies, VARYING);
  const inputs = state.readInputs(() => new LoopInputs(state, agent, names, contexts, settings.tools ?? {}));
  const values = contexts.map((each) => ({ ...each, value: identifyData(state.scope, each.value) }));
  return new Loop(run, agent, digestMessages(settings), hasKey, { inputs, values });
}

/** Returns the digests of the user's messages and of the assistant's texts, for a loop's identity. */
function digestMessages(settings: Settings): string[] {
  const { prompt } = settings;
  const promptMessages: Settings["messages"] =
    typeof prompt === "string" ? [{ role: "user", content: prompt }] : prompt;
  const { messages = promptMessages } = settings;
  const replace = (_: string, value: unknown) =>
    isAnyArrayBuffer(value) ? Buffer.from(value).toString("base64") : value;
  const texts = (messages ?? [])
    .filter((each) => each.role === "user" || each.role === "assistant")
    .map(({ role, content }) => JSON.stringify(role === "user" ? content : textOf(content), replace));
  // A repeated message counts once, because the application's memory may have stored it.
  return [...new Set(texts.map(digest))];
}

function textOf(content: ModelMessage["content"]): string {
  if (typeof content === "string") return content;
  return content.map((each) => (each.type === "text" ? each.text : "")).join("");
}

/** Removes constant instructions from a prompt, or from its JSON. They are a text, a message or several messages. */
function withoutConstant(text: string, constant: unknown = ""): string {
  if (text === JSON.stringify(constant)) return "";
  const parts = [constant].flat().map((each) => String(get(each, "content") ?? each));
  return parts.reduce((rest, each) => rest.replace(each, ""), text);
}

/** A stream has no promise of its end, so the condition that stops it also finishes its loop. */
function recordStop(loop: Loop, isMet: StopCondition): StopCondition {
  return async (progress) => {
    if (!(await isMet(progress))) return false;
    await loop.finish().catch(() => {}); // The loop keeps that error.
    return true;
  };
}

/** Returns settings whose model, tools and stop conditions go through the loop. */
function recordCalls(loop: Loop, settings: Settings, constant: unknown, oneWrite: readonly string[] = []): Settings {
  const { tools, stopWhen, prepareStep: prepare = settings.experimental_prepareStep } = settings;
  const calls: OpenCalls = new Map();
  const toPrompt = (text: string) => ({ text, built: withoutConstant(text, constant) });
  // Tools need the prompt too: a call that the SDK's own `needsApproval` has held back runs before the first turn.
  const prompt = toPrompt(JSON.stringify(get(settings, "instructions") ?? get(settings, "system") ?? ""));
  const recorded = Object.entries(tools ?? {}).map(([name, tool]) => [
    name,
    recordTool(name, tool, loop, calls, prompt, oneWrite.includes(name)),
  ]);
  const recording: Settings = {
    ...settings,
    tools: tools && Object.fromEntries(recorded),
    async prepareStep(step) {
      loop.check();
      const prepared = await prepare?.(step);
      return {
        ...prepared,
        model: recordModel(await resolveModel(prepared?.model ?? step.model), loop, calls, toPrompt),
      };
    },
  };
  if (stopWhen) recording.stopWhen = [stopWhen].flat().map((each) => recordStop(loop, each));
  return recording;
}

rememberModules();
