/** A scripted model inside the process, and tools that get a context in any version of the AI SDK. */

import assert from "node:assert/strict";
import { createOpenAI } from "@ai-sdk/openai";
import { generateText, stepCountIs, tool } from "ai";
import { z } from "zod";
import type { Run } from "../../src/index.js";
import { durable } from "../../src/integrations/ai/index.js";
import { runHandler } from "../../src/integrations/testing/index.js";

export type Execute = (input: object, options: object) => unknown;

export function contextOf<Context>(options: object): Context {
  return Reflect.get(options, "context") ?? Reflect.get(options, "experimental_context");
}

/** Turns a function of the context into that of a tool. */
export function using<Context>(work: (context: Context) => unknown): Execute {
  return (_input, options) => work(contextOf(options));
}

/** Runs a loop whose model calls these tools in each turn. Returns the context. */
export function runScript<Context>(context: Context, ...turns: Execute[][]): Promise<Context> {
  return runVarying([], context, ...turns);
}

/** Like `runScript`, with the adapter's option `varies`. The tools' copy of the context is then not compared. */
export async function runVarying<Context>(names: string[], context: Context, ...turns: Execute[][]): Promise<Context> {
  const varies = names.length ? [...names, "toolsContext"] : [];
  const named = turns.map((each, turn) => each.map((execute, at) => ({ name: `tool${turn}${at}`, execute })));
  async function respond(_url: unknown, request?: RequestInit): Promise<Response> {
    const turn = String(request?.body).split('"role":"assistant"').length - 1;
    const tool_calls = named[turn]?.map(({ name }) => ({
      id: name,
      type: "function",
      function: { name, arguments: "{}" },
    }));
    const message = { role: "assistant", content: "Done.", tool_calls };
    return Response.json({ choices: [{ index: 0, message, finish_reason: tool_calls ? "tool_calls" : "stop" }] });
  }
  const tools = named.flat().map(({ name, execute }) => [name, tool({ inputSchema: z.object({}), execute })]);
  const toolsContext = Object.fromEntries(tools.map(([name]) => [name, context]));
  await durable(generateText, { varies })({
    ...({ experimental_context: context, toolsContext } as object),
    model: createOpenAI({ baseURL: "http://model.test", apiKey: "none", fetch: respond }).chat("m"),
    prompt: "Go.",
    tools: Object.fromEntries(tools),
    stopWhen: stepCountIs(turns.length + 1),
  });
  return context;
}

/** Fails the first attempt after `work`. Returns the ending, with the results of `work` and the warnings. */
export async function runAgain<T>(work: (run: Run) => Promise<T>, expected = "succeeded") {
  const results: T[] = [];
  const warnings: string[] = [];
  async function handler(run: Run): Promise<void> {
    results.push(await work(run));
    if (run.attempt === 1) throw new Error("once more");
  }
  const logger = { info() {}, error() {}, warn: (line: string) => void warnings.push(line) };
  const ended = await runHandler(handler, { attempts: 2, logger });
  assert.equal(ended.state, expected, ended.error);
  return { ...ended, results, warnings: warnings.join("\n") };
}
