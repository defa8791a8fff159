/** A model that rewords its arguments in each answer, a shop and an MCP server, on one port. Each keeps its counts. */

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { createMCPClient } from "@ai-sdk/mcp";
import { createOpenAI } from "@ai-sdk/openai";
import { stepCountIs, tool } from "ai";
import { z } from "zod";
import { effect, step } from "./definitions.js";
import { KEEP_CONNECTIONS } from "./http.js";

export const Words = z.object({ words: z.string() });
export type Words = z.infer<typeof Words>;
/** The tools that the model calls in each turn. After the last one, it answers with `ANSWER`. */
export const SCRIPT = [["lookup"], ["refund", "email"], ["ticket"], ["note"]];
export const ACTIONS = ["email", "note", "refund", "ticket"];
export const ANSWER = '{"done":true}';

/** "crash" calls `onCrash` and never answers. A number is an HTTP status, or a JSON-RPC code if it is negative. */
type Fault = "crash" | "reset" | "isError" | "break" | number;

interface Message {
  role: string;
  content: string;
}

/** `faults` has the faults of the first requests to a tool, or to the model in "turn N". */
export async function startShop(t: TestContext, script = SCRIPT, faults: Record<string, Fault[]> = {}) {
  const shop = {
    url: "",
    /** The turns that the model has answered, and the calls of tools that have taken effect. */
    paid: [] as number[],
    done: [] as string[],
    /** The results of tools in the model's latest request. */
    told: [] as string[],
    onCrash: (): void => {},
  };
  const send = (response: ServerResponse, body: object) =>
    response.writeHead(200, { "content-type": "application/json" }).end(JSON.stringify(body));

  function chat({ messages, stream }: { messages: Message[]; stream?: boolean }, response: ServerResponse): unknown {
    const turn = messages.filter((each) => each.role === "assistant").length;
    const fault = faults[`turn ${turn}`]?.shift();
    shop.told = messages.filter((each) => each.role === "tool").map((each) => each.content);
    if (typeof fault === "number") return response.writeHead(fault, { "retry-after-ms": "1" }).end("{}");
    const tool_calls = script[turn]?.map((name, index) => {
      const call = { name, arguments: JSON.stringify({ words: randomUUID() }) };
      return { index, id: `call${index}`, type: "function", function: call };
    });
    const message = { role: "assistant", content: tool_calls ? "One moment." : ANSWER, tool_calls };
    const finish_reason = tool_calls ? "tool_calls" : "stop";
    const head = { id: "c1", model: "m", usage: { prompt_tokens: 10, completion_tokens: 5 } };
    const event = (data: object) => response.write(`data: ${JSON.stringify(data)}\n\n`);
    if (stream) {
      response.writeHead(200, { "content-type": "text/event-stream" });
      event({ choices: [{ index: 0, delta: { content: message.content.slice(0, 3) } }] });
      event({ choices: [{ index: 0, delta: { ...message, content: message.content.slice(3) } }] });
    }
    if (fault === "crash") return shop.onCrash();
    if (fault === "break") return event({ error: { message: "overloaded" } }) && response.end();
    shop.paid.push(turn);
    if (!stream) return send(response, { ...head, choices: [{ index: 0, message, finish_reason }] });
    event({ ...head, choices: [{ index: 0, delta: {}, finish_reason }] });
    return response.end("data: [DONE]\n\n");
  }

  function act(name: string, response: ServerResponse, id?: number): unknown {
    const fault = faults[name]?.shift();
    const reply = (result: object) => send(response, { jsonrpc: "2.0", id, ...result });
    if (typeof fault === "number" && fault < 0) return reply({ error: { code: fault, message: "bad words" } });
    if (typeof fault === "number") return response.writeHead(fault).end();
    if (fault !== "isError") shop.done.push(name);
    if (fault === "crash") return shop.onCrash();
    if (fault === "reset") return response.socket?.resetAndDestroy();
    if (id === undefined) return response.end(`${name} done`);
    return reply({ result: { content: [{ type: "text", text: `${name} ${fault ?? "done"}` }], isError: !!fault } });
  }

  function mcp(body: { id?: number; method: string; params: { name: string } }, response: ServerResponse): unknown {
    if (body.id === undefined) return response.writeHead(202).end();
    if (body.method === "tools/call") return act(body.params.name, response, body.id);
    const inputSchema = { type: "object", properties: { words: { type: "string" } } };
    const tools = [
      { name: "ticket", inputSchema },
      { name: "search", inputSchema, annotations: { readOnlyHint: true } },
    ];
    const hello = {
      protocolVersion: "2025-06-18",
      capabilities: { tools: {} },
      serverInfo: { name: "s", version: "1" },
    };
    const result = { initialize: hello, "tools/list": { tools } }[body.method];
    const outcome = result ? { result } : { error: { code: -32601, message: "unknown method" } };
    return send(response, { jsonrpc: "2.0", id: body.id, ...outcome });
  }

  const server = createServer(KEEP_CONNECTIONS, async (request, response) => {
    if (request.method !== "POST") return response.writeHead(405).end();
    const body = (await json(request).catch(() => undefined)) as never;
    const name = String(request.url).slice(1);
    if (!body) return response.destroy();
    return name === "chat/completions"
      ? chat(body, response)
      : name === "mcp"
        ? mcp(body, response)
        : act(name, response);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  shop.url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  return shop;
}

export async function callShop(url: string, name: string): Promise<string> {
  const response = await fetch(`${url}/${name}`, { method: "POST", body: "{}" });
  if (!response.ok) throw new Error(`status ${response.status}`);
  return response.text();
}

/** Returns the settings of an agent that has each kind of tool. */
export async function supportAgent(url: string, fetch?: typeof globalThis.fetch) {
  const mcp = await createMCPClient({ transport: { type: "http", url: `${url}/mcp` } });
  const tools = {
    ...(await mcp.tools()),
    lookup: tool({ inputSchema: Words, execute: step("lookup", (_: Words) => callShop(url, "lookup")) }),
    refund: tool({
      inputSchema: Words,
      execute: effect("refund", (_: Words, _options: object) => callShop(url, "refund")),
    }),
    // The generated value differs in each attempt.
    email: tool({
      inputSchema: Words.extend({ id: z.string().default(randomUUID) }),
      execute: () => callShop(url, "email"),
    }),
    note: tool({
      inputSchema: Words,
      async *execute() {
        yield "writing";
        yield await callShop(url, "note");
      },
    }),
  };
  return { model: createOpenAI({ baseURL: url, apiKey: "none", fetch }).chat("m"), tools, stopWhen: stepCountIs(9) };
}
