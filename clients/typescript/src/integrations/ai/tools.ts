/** Records the calls of an AI SDK tool. The SDK turns every error into text, so the loop keeps those that stop it. */

import { isGeneratorFunction } from "node:util/types";
import type { Tool, ToolExecutionOptions } from "ai";
import { wrappers } from "../../api/decorators.js";
import { looseFingerprint } from "../../base/codec/keys.js";
import { NotDone } from "../../base/errors.js";
import { get } from "../../base/properties.js";
import type { Loop } from "../../extensions/loops/loop.js";
import type { Prompt } from "../../extensions/loops/prompts.js";
import { isTold, SETTLED } from "../../extensions/loops/tools.js";

/** The tool calls of the last turn that have not started, by their positions in its response. */
export type OpenCalls = Map<number | string, { toolCallId: string; toolName: string; input: string }>;

/** The JSON-RPC codes of an unknown method and of invalid arguments. */
const MCP_ANSWERS: unknown[] = [-32601, -32602];

/** Returns a tool whose calls go through the loop. One without `execute` stays as it is. */
export function recordTool(name: string, tool: Tool, loop: Loop, calls: OpenCalls, prompt: Prompt): Tool {
  const { execute: own } = tool;
  if (!own) return tool;
  const isReadOnly = get(tool, "metadata", "annotations", "readOnlyHint") === true;
  const kindIfUnwrapped = isReadOnly ? "step" : "effect";
  const kind = wrappers.has(own) ? "wrapped" : kindIfUnwrapped;

  async function execute(input: unknown, context: ToolExecutionOptions, emit?: (value: unknown) => void) {
    async function invoke(): Promise<unknown> {
      try {
        // A wrapped function gets no `this`. If two tools shared it, their identical calls would otherwise conflict.
        const result: unknown = own?.call(kind === "wrapped" ? undefined : tool, input, context);
        if (!(Symbol.asyncIterator in Object(result))) return await result;
        // A generator yields preliminary results, and its last value is the final one.
        let last: unknown;
        for await (last of result as AsyncIterable<unknown>) emit?.(last);
        return last;
      } catch (cause) {
        const isAnswer = get(cause, "name") === "MCPClientError" && MCP_ANSWERS.includes(get(cause, "code"));
        throw isAnswer ? new NotDone((cause as Error).message, { cause }) : cause;
      }
    }
    const value = await loop.tool(prompt, {
      ...take(calls, name, context.toolCallId, input),
      name,
      kind,
      invoke,
      context,
      state: get(context, "context") ?? get(context, "experimental_context"),
    });
    if (context.abortSignal?.aborted) loop.fail(); // The SDK ends a stream without a further call.
    // The SDK passes a thrown error on to the model.
    if (isTold(value)) throw Object.assign(new Error(), value.$told);
    return value;
  }

  // For a generator. Only its last value is stored, so a replay yields just that one.
  const stream = (input: unknown, context: ToolExecutionOptions) =>
    new ReadableStream({
      async start(values) {
        let isLive = false;
        const last = await execute(input, context, (value) => {
          isLive = true;
          values.enqueue(value);
        });
        if (!isLive) values.enqueue(last);
        values.close();
      },
    });

  // An operator who settles a doubt may supply text or a number, where the tool's own conversion expects an object.
  const toModelOutput: Tool["toModelOutput"] = async (result) => {
    if (result.output === SETTLED) return { type: "text", value: SETTLED };
    try {
      return await (tool as Required<Tool>).toModelOutput(result);
    } catch (error) {
      const isObject = Object(result.output) === result.output;
      if (isObject) throw error;
      return { type: "json", value: result.output ?? null };
    }
  };
  const recorded = { ...tool, execute: isGeneratorFunction(own) ? stream : execute } as Tool;
  if (tool.toModelOutput) recorded.toModelOutput = toModelOutput;
  return recorded;
}

/**
 * Removes the best match from `calls`, and returns its position and the model's own arguments. IDs can repeat, and a
 * schema may add generated values.
 */
function take(calls: OpenCalls, name: string, id: string, input: unknown): { index: number | string; input: unknown } {
  const same = [...calls].filter(([, each]) => each.toolCallId === id);
  const named = same.filter(([, each]) => each.toolName === name);
  const exact = named.find(([, each]) => looseFingerprint([parse(each.input)]) === looseFingerprint([input]));
  const best = exact ?? named[0] ?? same[0];
  // A call from before the first turn has no match, so its ID stands for its position.
  const [index, call] = best ?? [id, undefined];
  calls.delete(index);
  return { index, input: parse(call?.input ?? JSON.stringify(input)) };
}

function parse(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}
