/** A stand-in for the APIs of OpenAI and Anthropic, which keeps its own bill. */

import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";

/** Dollars per million tokens, as listed for claude-sonnet-4-5. */
export const PRICE = { input: 3, output: 15, cacheRead: 0.3, cacheWrite: 3.75 };
export const [FRESH, CACHED, WRITTEN, OUTPUT] = [20, 10, 4, 100];

/** "cut" ends a stream cleanly after its first text, and "stall" leaves it open there. */
export type Fault = "reset" | "cut" | "stall" | { status: number; error: object; headers?: Record<string, string> };

export interface ModelServer {
  url: string;
  /** The faults of the next requests. */
  faults: Fault[];
  bill: { micros: number; tokens: number; requests: number };
  close(): Promise<void>;
}

interface Body {
  model: string;
  stream?: boolean;
  stream_options?: { include_usage?: boolean };
}

function chat({ model, stream_options }: Body) {
  const usage = {
    prompt_tokens: FRESH + CACHED,
    completion_tokens: OUTPUT,
    total_tokens: FRESH + CACHED + OUTPUT,
    prompt_tokens_details: { cached_tokens: CACHED },
  };
  const [head, message] = [
    { id: "c1", created: 1, model },
    { role: "assistant", content: "héllo" },
  ];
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

function responses({ model }: Body) {
  const usage = {
    input_tokens: FRESH + CACHED,
    output_tokens: OUTPUT,
    input_tokens_details: { cached_tokens: CACHED },
  };
  const content = [{ type: "output_text", text: "héllo", annotations: [] }];
  const item = { type: "message", id: "m1", role: "assistant", content };
  const whole = { id: "r1", object: "response", created_at: 1, model, status: "completed", output: [item], usage };
  const events = [
    { type: "response.created", response: { ...whole, status: "in_progress", output: [], usage: null } },
    { type: "response.output_item.added", output_index: 0, item: { ...item, content: [] } },
    { type: "response.output_text.delta", item_id: "m1", delta: "héllo" },
    { type: "response.output_item.done", output_index: 0, item },
    { type: "response.completed", response: whole },
  ];
  return { whole, events, written: 0 };
}

function messages({ model }: Body) {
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
    { type: "message_delta", delta: { stop_reason: "end_turn" }, usage: { output_tokens: OUTPUT } },
    { type: "message_stop" },
  ];
  const whole = { ...head, content: [{ type: "text", text: "héllo" }], stop_reason: "end_turn", usage };
  return { whole, events, written: WRITTEN };
}

export async function startModelServer(): Promise<ModelServer> {
  const [faults, bill] = [[] as Fault[], { micros: 0, tokens: 0, requests: 0 }];

  function answer(path: string, body: Body, response: ServerResponse): unknown {
    const fault = faults.shift();
    const type = { "content-type": "application/json" };
    bill.requests++;
    if (typeof fault === "object") {
      const text = JSON.stringify({ type: "error", error: fault.error });
      if (fault.status === 200) return response.writeHead(200).end(`event: error\ndata: ${text}\n\n`);
      return response.writeHead(fault.status, { ...type, ...fault.headers }).end(text);
    }
    const format = path.endsWith("/messages") ? messages : path.endsWith("/responses") ? responses : chat;
    const { whole, events, written } = format(body);
    bill.tokens += FRESH + CACHED + written + OUTPUT;
    bill.micros += FRESH * PRICE.input + CACHED * PRICE.cacheRead + written * PRICE.cacheWrite + OUTPUT * PRICE.output;
    if (fault === "reset") return response.socket?.resetAndDestroy();
    if (!body.stream) return response.writeHead(200, type).end(JSON.stringify(whole));
    response.writeHead(200, { "content-type": "text/event-stream" });
    for (const event of fault ? events.slice(0, 3) : events) {
      if (typeof event === "object" && "type" in event) response.write(`event: ${event.type}\n`);
      response.write(`data: ${typeof event === "string" ? event : JSON.stringify(event)}\n\n`);
    }
    return fault === "stall" || response.end();
  }

  const server = createServer((request, response) => {
    json(request).then(
      (body) => answer(request.url ?? "", body as Body, response),
      () => response.destroy(),
    );
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  async function close(): Promise<void> {
    server.close().closeAllConnections();
    await once(server, "close");
  }
  return { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, faults, bill, close };
}
