/** A server can act and then redirect, so no later failure proves that its request was not done. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request as httpRequest } from "node:http";
import { request as httpsRequest } from "node:https";
import { type AddressInfo, connect } from "node:net";
import { after, before, describe, type TestContext, test } from "node:test";
import OpenAI from "openai";
import { meteredFetch } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { broadcast } from "./support/chat.js";

type Send = (url: string) => Promise<unknown>;

/** Starts a server that gives every request one answer, and counts them. */
async function serve(t: TestContext, status: number, location = "/") {
  const counted = { url: "", requests: 0 };
  const headers = { location, "retry-after": "0", connection: "close", "content-type": "application/json" };
  const server = createServer((incoming, response) => {
    counted.requests++;
    incoming.resume().on("end", () => response.writeHead(status, headers).end("{}"));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  counted.url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/`;
  return counted;
}

const holder = createServer();
/** Refuses connections. It has the local port of an open connection, so no other test can listen on it. */
let refusing = "";

before(async () => {
  await once(holder.listen(0, "127.0.0.1"), "listening");
  const { port } = holder.address() as AddressInfo;
  const socket = connect({ port, host: "127.0.0.1", localAddress: "127.0.0.1" }).on("error", () => {});
  await once(socket, "connect");
  refusing = `http://127.0.0.1:${socket.localPort}/`;
});
after(() => holder.close().closeAllConnections());

/** Makes the lookup of every name fail with `fields`. Addresses are not looked up. */
function failLookups(t: TestContext, fields: object): string {
  const dns = require("node:dns");
  const lookUp = dns.lookup;
  t.mock.method(dns, "lookup", (host: string, ...rest: unknown[]) => {
    if (host === "127.0.0.1") return lookUp(host, ...rest);
    setImmediate(rest.at(-1) as (error: Error) => void, Object.assign(new Error("no connection"), fields));
  });
  return refusing.replace("127.0.0.1", "localhost");
}

const UNREACHABLE: Record<string, (t: TestContext) => Promise<string> | string> = {
  "a refusal": () => refusing,
  "an unknown name": (t) => failLookups(t, { code: "ENOTFOUND", syscall: "getaddrinfo" }),
  "a connect timeout": (t) => failLookups(t, { code: "ERR_SOCKET_CONNECTION_TIMEOUT" }),
  "a failed handshake": async (t) => (await serve(t, 200)).url.replace("http", "https"),
};

const post = { method: "POST", body: "hi" };
const ask = { model: "local", max_tokens: 5, messages: [] };

function check(status: number): void {
  if (status >= 300) throw new Error(`status ${status}`);
}

async function followByHand(url: string, method = "POST", hopsLeft = 5): Promise<void> {
  const request = url.startsWith("https") ? httpsRequest : httpRequest;
  const [response] = await once(request(url, { method }).end(), "response");
  const { statusCode, headers } = response.resume();
  if (statusCode < 300 || statusCode >= 400 || !hopsLeft) return check(statusCode);
  return followByHand(new URL(headers.location, url).href, statusCode < 307 ? "GET" : method, hopsLeft - 1);
}

const LIBRARIES: Record<string, Send> = {
  fetch: async (url) => check((await fetch(url, post)).status),
  "node:http": (url) => followByHand(url),
  "node-fetch": async (url) => check((await require("node-fetch")(url, post)).status),
  got: (url) => require("got").post(url, { body: "hi", retry: 0 }),
  openai: (baseURL) => new OpenAI({ apiKey: "k", baseURL, maxRetries: 0 }).chat.completions.create(ask),
};
for (const name of ["axios", "axios-0"]) LIBRARIES[name] = (url) => require(name).post(url, "hi", { proxy: false });
for (const name of ["undici", "undici-5"]) {
  const undici = require(name);
  // All versions share the global dispatcher, so each needs its own to be tested at all.
  const options = () => ({ ...post, dispatcher: new undici.Agent() });
  LIBRARIES[name] = async (url) => check((await undici.request(url, { ...options(), maxRedirections: 5 })).statusCode);
  LIBRARIES[`the fetch of ${name}`] = async (url) => check((await undici.fetch(url, options())).status);
}

for (const [name, send] of Object.entries(LIBRARIES)) {
  const run = async (url: string) => (await broadcast(() => send(url), ["c100"])).state;

  async function expect(t: TestContext, status: number, target: string, state: string): Promise<void> {
    const bank = await serve(t, status, target);
    assert.deepEqual([status, await run(bank.url), bank.requests], [status, state, 1]);
  }

  describe(name, () => {
    for (const [failure, findTarget] of Object.entries(UNREACHABLE)) {
      test(`${failure} is retried, but held after a redirect`, async (t) => {
        const target = await findTarget(t);
        for (const status of [301, 302, 303, 307, 308]) await expect(t, status, target, "held");
        assert.equal(await run(target), "retrying");
      });
    }

    test("the hold names the redirect", async (t) => {
      for (const status of [303, 307]) {
        const { url } = await serve(t, status, refusing);
        assert.match((await broadcast(() => send(url), ["c100"])).warnings, /answered the write with a redirect/);
      }
    });

    test("a rejection after a redirect is held", async (t) => {
      for (const rejection of [401, 404, 429, 503]) {
        const { url } = await serve(t, rejection);
        for (const status of [303, 307]) await expect(t, status, url, "held");
      }
    });

    test("a refusal after two redirects is held", async (t) => {
      for (const second of [303, 307]) {
        const { url } = await serve(t, second, refusing);
        for (const status of [303, 307]) await expect(t, status, url, "held");
      }
    });

    test("endless redirects are held", async (t) => {
      for (const status of [303, 307]) await expect(t, status, (await serve(t, status)).url, "held");
    });

    test("a success after a redirect counts", async (t) => {
      const { url } = await serve(t, 200);
      for (const status of [301, 302, 303, 307, 308]) await expect(t, status, url, "succeeded");
    });
  });
}

test("a redirect that is not followed is held", async (t) => {
  for (const status of [303, 307, 308]) {
    const bank = await serve(t, status);
    const send = async () => check((await fetch(bank.url, { ...post, redirect: "manual" })).status);
    assert.deepEqual([status, (await broadcast(send, ["c100"])).state, bank.requests], [status, "held", 1]);
  }
});

test("a 307 that is followed with a GET is held", async (t) => {
  const bank = await serve(t, 307, refusing);
  const send = () => require("got").post(bank.url, { body: "hi", retry: 0, methodRewriting: false });
  assert.deepEqual([(await broadcast(send, ["c100"])).state, bank.requests], ["held", 1]);
});

test("a model request that fails after a 303 is not free", async (t) => {
  async function isCharged(url: string): Promise<boolean> {
    const metered = meteredFetch({ price: { input: 1, output: 1 }, record: false });
    const send = () => metered(`${url}v1/chat/completions`, { method: "POST", body: JSON.stringify(ask) });
    const { spent } = await runHandler(() => send().then(String, String));
    return spent.usd > 0;
  }
  for (const target of [refusing, (await serve(t, 429)).url]) {
    assert.equal(await isCharged(target), false);
    assert.equal(await isCharged((await serve(t, 307, target)).url), false);
    assert.equal(await isCharged((await serve(t, 303, target)).url), true);
  }
});
