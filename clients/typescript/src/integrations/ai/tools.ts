/** Records the calls of an AI SDK tool. The SDK turns every error into text, so the loop keeps those that stop it. */

import { isGeneratorFunction } from "node:util/types";
import type { Tool, ToolExecutionOptions } from "ai";
import { looseFingerprint } from "../../base/codec/keys.js";
import { NotDone } from "../../base/errors.js";
import { wrappers } from "../../base/inputs/closures.js";
import { get } from "../../base/properties.js";
import type { Loop } from "../../models/loops/loop.js";
import type { Prompt } from "../../models/loops/prompts.js";
import { isTold, SETTLED } from "../../models/loops/tools.js";

/** The tool calls of the last turn that have not started, by their positions in its response. */
export type OpenCalls = Map<number | string, { toolCallId: string; toolName: string; input: string }>;

/** Receives each value that a generator yields. */
type Emit = (value: unknown) => void;

/** The JSON-RPC codes of an unknown method and of invalid arguments. */
const MCP_REJECTIONS: unknown[] = [-32601, -32602];

/** Returns a tool whose calls go through the loop. One without `execute` stays as it is. */
export function recordTool(
  name: string,
  tool: Tool,
  loop: Loop,
  calls: OpenCalls,
  prompt: Prompt,
  oneWrite: boolean,
): Tool {
  const { execute: own } = tool;
  if (!own) return tool;
  const isReadOnly = get(tool, "metadata", "annotations", "readOnlyHint") === true;
  const kindIfUnwrapped = isReadOnly ? "step" : "effect";
  const kind = wrappers.has(own) ? "wrapped" : kindIfUnwrapped;
  // A wrapped function gets no `this`. If two tools shared it, their identical calls would otherwise conflict.
  const self = kind === "wrapped" ? undefined : tool;

  async function execute(input: unknown, context: ToolExecutionOptions, emit?: Emit) {
    const invoke = bindToolCall(own, self, [input, context], emit);
    const value = await loop.tool(prompt, {
      ...takeOpenCall(calls, name, context.toolCallId, input),
      name,
      kind,
      oneWrite,
      invoke,
      context,
      state: get(context, "context") ?? get(context, "experimental_context"),
    });
    if (context.abortSignal?.aborted) loop.fail(); // The SDK ends a stream without a further call.
    // The SDK passes a thrown error on to the model.
    if (isTold(value)) throw Object.assign(new Error(), value.$told);
    return value;
  }

  const stream = (input: unknown, context: ToolExecutionOptions) =>
    streamResults((emit) => execute(input, context, emit));
  const recorded = { ...tool, execute: isGeneratorFunction(own) ? stream : execute } as Tool;
  if (tool.toModelOutput) recorded.toModelOutput = acceptSettledResults(tool);
  return recorded;
}

/** Returns a function that calls a tool and awaits its final result. An MCP server's rejection becomes `NotDone`. */
function bindToolCall(
  execute: Tool["execute"],
  self: Tool | undefined,
  args: [unknown, ToolExecutionOptions],
  emit?: Emit,
) {
  return async (): Promise<unknown> => {
    try {
      const result: unknown = execute?.call(self, ...args);
      if (!(Symbol.asyncIterator in Object(result))) return await result;
      // A generator yields preliminary results, and its last value is the final one.
      let last: unknown;
      for await (last of result as AsyncIterable<unknown>) emit?.(last);
      return last;
    } catch (cause) {
      const isRejection = get(cause, "name") === "MCPClientError" && MCP_REJECTIONS.includes(get(cause, "code"));
      throw isRejection ? new NotDone((cause as Error).message, { cause }) : cause;
    }
  };
}

/** Streams the values of a generator. Only its last value is stored, so a replay yields just that one. */
function streamResults(execute: (emit: Emit) => Promise<unknown>): ReadableStream {
  return new ReadableStream({
    async start(values) {
      let isLive = false;
      const last = await execute((value) => {
        isLive = true;
        values.enqueue(value);
      });
      if (!isLive) values.enqueue(last);
      values.close();
    },
  });
}

/** Wraps a tool's `toModelOutput`, which may expect an object. An operator who settles a doubt may supply text. */
function acceptSettledResults(tool: Tool): Tool["toModelOutput"] {
  return async (result) => {
    if (result.output === SETTLED) return { type: "text", value: SETTLED };
    try {
      return await (tool as Required<Tool>).toModelOutput(result);
    } catch (error) {
      const isObject = Object(result.output) === result.output;
      if (isObject) throw error;
      return { type: "json", value: result.output ?? null };
    }
  };
}

/**
 * Removes the best match from `calls`, and returns its position and the model's own arguments. IDs can repeat, and a
 * schema may add generated values.
 */
function takeOpenCall(
  calls: OpenCalls,
  name: string,
  id: string,
  input: unknown,
): { index: number | string; input: unknown } {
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
