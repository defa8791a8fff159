/** A stand-in for the APIs of OpenAI and Anthropic, which keeps its own bill. */

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import { KEEP_CONNECTIONS } from "./http.js";
import "./prices.js";

/** Dollars per million tokens, as listed for claude-sonnet-4-5. */
export const PRICE = { input: 3, output: 15, cacheRead: 0.3, cacheWrite: 3.75 };
export const FRESH = 20;
export const CACHED = 10;
export const WRITTEN = 4;
export const OUTPUT = 100;

/** "cut" ends a stream cleanly after its first text, and "stall" leaves it open there. */
export type Fault = "reset" | "cut" | "stall" | { status: number; error: object; headers?: Record<string, string> };

/** An addition to the bill of each request, and the fields of the usage and of the response that show it. */
export interface Extra {
  micros?: number;
  usage?: object;
  response?: object;
}

export interface ModelServer {
  url: string;
  /** The faults of the next requests. */
  faults: Fault[];
  extra: Extra;
  /** Finishes the responses that run in the background. */
  finish(): void;
  bill: { micros: number; tokens: number; requests: number };
  close(): Promise<void>;
}

interface Body {
  model: string;
  stream?: boolean;
  background?: boolean;
  stream_options?: { include_usage?: boolean };
}

function chat({ model, stream_options }: Body, extra: Extra) {
  const usage = {
    prompt_tokens: FRESH + CACHED,
    completion_tokens: OUTPUT,
    total_tokens: FRESH + CACHED + OUTPUT,
    prompt_tokens_details: { cached_tokens: CACHED },
    ...extra.usage,
  };
  const head = { id: "c1", created: 1, model, ...extra.response };
  const message = { role: "assistant", content: "héllo" };
  const events = [
    { ...head, choices: [{ index: 0, delta: { role: "assistant" } }] },
    { ...head, choices: [{ index: 0, delta: { content: "hé" } }] },
    { ...head, choices: [{ index: 0, delta: { content: "llo" } }] },
    { ...head, choices: [{ index: 0, delta: {}, finish_reason: "stop" }] },
    ...(stream_options?.include_usage ? [{ ...head, choices: [], usage }] : []),
    "[DONE]",
  ];
  return { whole: { ...head, choices: [{ index: 0, message, finish_reason: "stop" }], usage }, events, written: 0 };
}

function responses({ model, background }: Body, extra: Extra, id = "r1") {
  const usage = {
    input_tokens: FRESH + CACHED,
    output_tokens: OUTPUT,
    input_tokens_details: { cached_tokens: CACHED },
    ...extra.usage,
  };
  const content = [{ type: "output_text", text: "héllo", annotations: [] }];
  const item = { type: "message", id: "m1", role: "assistant", content };
  const head = { id, object: "response", created_at: 1, model, background };
  const whole = { ...head, status: "completed", output: [item], usage, ...extra.response };
  const events = [
    { type: "response.created", response: { ...head, status: "in_progress", output: [], usage: null } },
    { type: "response.output_item.added", output_index: 0, item: { ...item, content: [] } },
    { type: "response.output_text.delta", item_id: "m1", delta: "héllo" },
    { type: "response.output_item.done", output_index: 0, item },
    { type: "response.completed", response: whole },
  ];
  return { whole, events, written: 0 };
}

function messages({ model }: Body, extra: Extra) {
  const usage = {
    input_tokens: FRESH,
    output_tokens: OUTPUT,
    cache_read_input_tokens: CACHED,
    cache_creation_input_tokens: WRITTEN,
  };
  const head = { id: "m1", type: "message", role: "assistant", model };
  const events = [
    { type: "message_start", message: { ...head, content: [], usage: { ...usage, output_tokens: 1 } } },
    { type: "content_block_start", index: 0, content_block: { type: "text", text: "" } },
    { type: "content_block_delta", index: 0, delta: { type: "text_delta", text: "héllo" } },
    { type: "content_block_stop", index: 0 },
    { type: "message_delta", delta: { stop_reason: "end_turn" }, usage: { output_tokens: OUTPUT, ...extra.usage } },
    { type: "message_stop" },
  ];
  const whole = { ...head, content: [{ type: "text", text: "héllo" }], stop_reason: "end_turn" };
  return { whole: { ...whole, usage: { ...usage, ...extra.usage } }, events, written: WRITTEN };
}

export async function startModelServer(): Promise<ModelServer> {
  const faults = [] as Fault[];
  const bill = { micros: 0, tokens: 0, requests: 0 };
  const stored = new Map<string, ReturnType<typeof responses> & { finished?: boolean }>();
  const type = { "content-type": "application/json" };

  function stream(events: readonly (string | object)[], response: ServerResponse): ServerResponse {
    response.writeHead(200, { "content-type": "text/event-stream" });
    for (const event of events) {
      if (typeof event === "object" && "type" in event) response.write(`event: ${event.type}\n`);
      response.write(`data: ${typeof event === "string" ? event : JSON.stringify(event)}\n\n`);
    }
    return response;
  }

  /** Serves a stored response, its cancellation, or the rest of its stream. None of these is billed. */
  function answerStored(id: string, path: string, response: ServerResponse): unknown {
    const found = stored.get(id);
    if (!found) return response.writeHead(404).end();
    if (path.includes("stream=true")) return stream(found.events.slice(3), response).end();
    if (path.endsWith("/cancel")) Object.assign(found, { finished: true }).whole.status = "cancelled";
    return response.writeHead(200, type).end(JSON.stringify(found.finished ? found.whole : found.events[0]?.response));
  }

  function answer(path: string, body: Body, response: ServerResponse): unknown {
    const fault = faults.shift();
    bill.requests++;
    if (typeof fault === "object") {
      const text = JSON.stringify({ type: "error", error: fault.error });
      if (fault.status === 200) return response.writeHead(200).end(`event: error\ndata: ${text}\n\n`);
      return response.writeHead(fault.status, { ...type, ...fault.headers }).end(text);
    }
    const format = path.endsWith("/messages") ? messages : path.endsWith("/responses") ? responses : chat;
    const id = `resp_${randomUUID()}`;
    const { whole, events, written } = format(body, self.extra, id);
    if (format === responses) stored.set(id, { ...responses(body, self.extra, id), finished: !body.background });
    bill.micros += self.extra.micros ?? 0;
    bill.tokens += FRESH + CACHED + written + OUTPUT;
    bill.micros += FRESH * PRICE.input + CACHED * PRICE.cacheRead + written * PRICE.cacheWrite + OUTPUT * PRICE.output;
    if (fault === "reset") return response.socket?.resetAndDestroy();
    if (body.background && !body.stream) return answerStored(id, path, response);
    if (!body.stream) return response.writeHead(200, type).end(JSON.stringify(whole));
    stream(fault ? events.slice(0, 3) : events, response);
    return fault === "stall" || response.end();
  }

  const server = createServer(KEEP_CONNECTIONS, (request, response) => {
    const id = /\/responses\/(resp_[\w-]+)/.exec(request.url ?? "")?.[1];
    if (id) return answerStored(id, request.url ?? "", response);
    return json(request).then(
      (body) => answer(request.url?.split("?")[0] ?? "", body as Body, response),
      () => response.destroy(),
    );
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  async function close(): Promise<void> {
    server.close().closeAllConnections();
    await once(server, "close");
  }
  function finish(): void {
    for (const each of stored.values()) each.finished = true;
  }
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const self: ModelServer = { url, faults, extra: {}, bill, finish, close };
  return self;
}
