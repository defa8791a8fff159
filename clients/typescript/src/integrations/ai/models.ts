/** Records the calls of an AI SDK model as turns. Streamed turns are stored in the same form as whole ones. */

import type { wrapLanguageModel } from "ai";
import { invalid } from "../../base/arguments.js";
import { currentRun } from "../../jobs/current.js";
import type { Loop } from "../../models/loops/loop.js";
import type { Prompt } from "../../models/loops/prompts.js";
import type { OpenCalls } from "./tools.js";

export type Model = ReturnType<typeof wrapLanguageModel>;
type Request = Parameters<Model["doGenerate"]>[0];
type Turn = Awaited<ReturnType<Model["doGenerate"]>>;
type Streamed = Awaited<ReturnType<Model["doStream"]>>;
type Part = Streamed["stream"] extends ReadableStream<infer Each> ? Each : never;

const TEXT_PART = /^(text|reasoning)-(start|delta|end)$/;
const PASSING_PART = /^(tool-input-|raw$|ping$)/;

/** Returns the model that `prepareStep` has named by its ID. Version 7 can only be loaded with `import`. */
export async function resolveModel(model: Model | string): Promise<Model> {
  if (typeof model !== "string") return model;
  const provider = globalThis.AI_SDK_DEFAULT_PROVIDER ?? (await import("ai")).gateway;
  return provider.languageModel(model);
}

export function missingFeature(feature: string): Error {
  return invalid(
    "ai",
    `durable needs ${feature}, which this function or version of the AI SDK lacks. Upgrade ai and tenure`,
  );
}

/** Returns a model whose calls are turns of the loop. Each turn leaves its tool calls in `calls`. */
export function recordModel(model: Model, loop: Loop, calls: OpenCalls, toPrompt: (text: string) => Prompt): Model {
  if (typeof model?.doGenerate !== "function" && typeof model?.doStream !== "function") {
    throw missingFeature("models with doGenerate or doStream");
  }
  const { specificationVersion, provider, modelId, supportedUrls } = model;

  async function record(request: Request, ask: () => Promise<Turn>, { isStream = false } = {}): Promise<Turn> {
    const systemTexts = request.prompt.map((each) => (each.role === "system" ? each.content : ""));
    const turn = await loop.turn(toPrompt(systemTexts.join("")), () => ask().then(countTokens), isStream);
    calls.clear();
    for (const [index, part] of turn.content.entries()) if (part.type === "tool-call") calls.set(index, part);
    return turn;
  }

  async function doGenerate(request: Request): Promise<Turn> {
    let live: Turn | undefined;
    const stored = await record(request, async () => {
      live = await model.doGenerate(request);
      const { id, timestamp, modelId } = live.response ?? {};
      // The raw request and response are not stored. Only the live call returns them.
      return { ...live, request: undefined, response: { id, timestamp, modelId } };
    });
    return live ?? stored;
  }

  function doStream(request: Request): Promise<Streamed> {
    return streamTurn(model, loop, request, (ask) => record(request, ask, { isStream: true }));
  }

  return { specificationVersion, provider, modelId, supportedUrls, doGenerate, doStream };
}

/**
 * Streams a live or a stored turn. `record` returns the stored turn, or else calls `ask` and stores its result.
 * Rejects if the request fails before its stream starts, so that the SDK can retry it.
 */
function streamTurn(
  model: Model,
  loop: Loop,
  request: Request,
  record: (ask: () => Promise<Turn>) => Promise<Turn>,
): Promise<Streamed> {
  const { readable: stream, writable } = new TransformStream<Part, Part>();
  const writer = writable.getWriter();
  // The turn is read and stored even if its reader has left, because it is paid for.
  const emit = (part: Part): void => void writer.write(part).catch(() => {});
  // The parts of a live stream that wait until the turn is stored. In a replay, this stays undefined.
  let held: Part[] | undefined;
  // A live turn resolves this as soon as its stream starts. The later `resolve` and `reject` then do nothing.
  return new Promise((resolve, reject) => {
    const ask = async (): Promise<Turn> => {
      const live = await model.doStream(request);
      resolve({ ...live, stream });
      held = [];
      return assemble(live.stream, emit, held);
    };
    const emitRest = (turn: Turn): void => {
      for (const part of held ?? toParts(turn)) emit(part);
      resolve({ stream });
    };
    const fail = (error: unknown): void => {
      if (request.abortSignal?.aborted) {
        loop.fail();
        writer.abort(error).catch(() => {});
      } else {
        loop.fail({ error }); // `streamText` hides errors from the handler, so the loop has to fail the run.
        emit({ type: "error", error });
      }
      reject(error);
    };
    void record(ask)
      .then((turn) => finishLoopIfLast(loop, turn))
      .then(emitRest, fail)
      .then(() => writer.close().catch(() => {}));
  });
}

async function finishLoopIfLast(loop: Loop, turn: Turn): Promise<Turn> {
  const isLastTurn = !turn.content.some(callsApplicationTool);
  if (isLastTurn) await loop.finish();
  return turn;
}

function callsApplicationTool(part: Part | Turn["content"][number]): boolean {
  return part.type === "tool-call" && !part.providerExecuted;
}

/** Shows the model tokens of a turn that no meter has counted. */
function countTokens(turn: Turn): Turn {
  const entry = currentRun.getStore()?.entry;
  const tokens = (turn.usage?.inputTokens?.total ?? 0) + (turn.usage?.outputTokens?.total ?? 0);
  if (entry && !entry.cost.tokens && Number.isSafeInteger(tokens)) entry.charge("tokens", Math.max(tokens, 0));
  return turn;
}

/** Returns the turn of a stream. From the first part that can start a tool, the parts are held instead of emitted. */
async function assemble(stream: ReadableStream<Part>, emit: (part: Part) => void, held: Part[]): Promise<Turn> {
  const turn = { content: [] as object[] };
  const texts = new Map<string, { type: string; text: string }>();
  for await (const part of stream) {
    if (part.type === "error") throw part.error;
    const canStartTool = part.type === "finish" || callsApplicationTool(part);
    if (held.length || canStartTool) held.push(part);
    else emit(part);

    // Add the part to the turn. The deltas of each text or reasoning are joined into one item.
    const { type, id, delta = "", ...rest } = part as { type: string; id?: string; delta?: string };
    const [, kind, phase] = TEXT_PART.exec(type) ?? [];
    if (kind) {
      const key = `${kind}/${id}`;
      let text = texts.get(key);
      if (!text || phase === "start") {
        text = { type: kind, text: "" };
        texts.set(key, text);
        turn.content.push(text);
      }
      const given = Object.entries(rest).filter(([, value]) => value != null);
      Object.assign(text, Object.fromEntries(given), { text: text.text + delta });
    } else if (type === "response-metadata") Object.assign(turn, { response: { id, ...rest } });
    else if (type === "stream-start" || type === "finish") Object.assign(turn, rest);
    else if (!PASSING_PART.test(type)) turn.content.push(part);
  }
  if (!("finishReason" in turn)) throw new Error("the model's stream has ended before its response was complete");
  return turn as Turn;
}

/** Turns a stored turn back into the parts of a stream, with each text in one piece. */
function* toParts({ content, warnings = [], response, ...rest }: Turn): Generator<Part> {
  yield { type: "stream-start", warnings };
  yield { type: "response-metadata", ...response };
  for (const [index, part] of content.entries()) {
    if (part.type === "text" || part.type === "reasoning") {
      const { type, text, ...more } = part;
      yield { type: `${type}-start`, id: String(index), ...more };
      yield { type: `${type}-delta`, id: String(index), delta: text };
      yield { type: `${type}-end`, id: String(index), ...more };
    } else yield part as Part;
  }
  yield { type: "finish", ...rest };
}
