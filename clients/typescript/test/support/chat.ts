/** A chat service that counts the messages which it delivers, and a job that sends one to each channel. */

import { once } from "node:events";
import { createServer } from "node:http";
import { type AddressInfo, connect } from "node:net";
import { pipeline } from "node:stream";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { silent } from "../../src/base/log.js";
import { effect } from "../../src/index.js";
import { runHandler } from "../../src/integrations/testing/index.js";
import { KEEP_CONNECTIONS } from "./http.js";

/** "reset" delivers the message and loses the reply. "drop" loses the message. "hang" does too, and never answers. */
export type Fault = 429 | 403 | "reset" | "drop" | "hang";
export type Send = (channel: string) => Promise<unknown>;

/** All names have one length, so that `fetch` cannot tell their messages apart. */
export const listChannels = (count: number): string[] => Array.from({ length: count }, (_, index) => `c${100 + index}`);

/** `faults` has the fault of the first message to each channel. The server is also a proxy to itself. */
export async function startChat(t: TestContext, faults: Record<string, Fault> = {}) {
  const delivered: string[] = [];
  const left = new Map(Object.entries(faults));
  const server = createServer(KEEP_CONNECTIONS, async (request, response) => {
    const channel = String(/c\d{3}/.exec(await text(request)));
    const fault = left.get(channel);
    left.delete(channel);
    if (!fault || fault === "reset") delivered.push(channel);
    if (fault === "hang") server.emit(`hung ${channel}`);
    else if (typeof fault === "string") request.socket.resetAndDestroy();
    else response.writeHead(fault ?? 200, fault && { "retry-after": "1" }).end(JSON.stringify({ ok: !fault }));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  server.on("connect", (_, socket) => {
    socket.write("HTTP/1.1 200 OK\r\n\r\n");
    pipeline(socket, connect(port, "127.0.0.1"), socket, () => {});
  });
  t.after(() => server.close().closeAllConnections());
  const url = `http://127.0.0.1:${port}/`;
  const send = async (body: string): Promise<void> => {
    const response = await fetch(url, { method: "POST", body });
    if (!response.ok) throw new Error("not sent");
  };
  return { url, delivered, send, hung: (channel: string) => once(server, `hung ${channel}`) };
}

/** Sends to all channels at once, in up to three attempts. `sent` lists those whose effect has succeeded. */
export async function broadcast(send: Send, channels: string[]) {
  const post = effect("post", async (channel: string) => void (await send(channel)), { key: String, oneWrite: true });
  const sent = new Set<string>();
  const handler = async () => {
    const calls = channels.map((each) => post(each).then(() => sent.add(each)));
    await Promise.allSettled(calls);
    await Promise.all(calls);
  };
  const warnings: string[] = [];
  const result = await runHandler(handler, { attempts: 3, logger: { ...silent, warn: (line) => warnings.push(line) } });
  return { ...result, sent: [...sent].sort(), warnings: warnings.join("\n") };
}
