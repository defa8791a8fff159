/** Watching a request never fails it, whichever library sends it. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request } from "node:http";
import type { AddressInfo } from "node:net";
import { describe, test } from "node:test";
import { broadcast, listChannels, startChat } from "./support/chat.js";

const method = "POST";
const check = (status: unknown) => assert.equal(status, 200);

const LIBRARIES: Record<string, (url: string, body: string) => Promise<unknown>> = {
  fetch: async (url, body) => check((await fetch(url, { method, body })).status),
  async "node:http"(url, body) {
    const [response] = await once(request(url, { method }).end(body), "response");
    check(response.resume().statusCode);
  },
  "node-fetch": async (url, body) => check((await require("node-fetch")(url, { method, body })).status),
  got: (url, body) => require("got").post(url, { body }),
};
for (const name of ["axios", "axios-0"])
  LIBRARIES[name] = (url, body) => require(name).post(url, body, { proxy: false });
for (const name of ["undici", "undici-5"]) {
  const undici = require(name);
  // All versions share the global dispatcher, so each needs its own to be tested at all.
  const send = async (url: string, body: string, dispatcher = new undici.Agent()) =>
    check((await undici.request(url, { method, body, dispatcher })).statusCode);
  LIBRARIES[name] = send;
  LIBRARIES[`${name} through a proxy`] = (url, body) => send(url, body, new undici.ProxyAgent(url));
  LIBRARIES[`the fetch of ${name}`] = async (url, body) =>
    check((await undici.fetch(url, { method, body, dispatcher: new undici.Agent() })).status);
}

const channels = listChannels(4);

for (const [name, send] of Object.entries(LIBRARIES)) {
  describe(name, () => {
    test("successes count, and concurrent 429s retry", async (t) => {
      const { url, delivered } = await startChat(t, { c100: 429, c102: 429 });
      const { state, attempts } = await broadcast((each) => send(url, each), channels);
      assert.deepEqual([state, attempts, delivered.sort()], ["succeeded", 2, channels]);
    });

    for (const [how, onError] of Object.entries({ thrown: undefined, swallowed: () => {} })) {
      test(`a ${how} lost reply is the only doubt`, async (t) => {
        const { url, delivered } = await startChat(t, { c100: "reset", c103: 429 });
        const work = (each: string) => send(url, each).catch(each === "c100" ? onError : undefined);
        const { state, inDoubt, sent } = await broadcast(work, channels);
        assert.deepEqual([state, inDoubt.length, sent], ["held", 1, ["c101", "c102"]]);
        assert.deepEqual(delivered.sort(), channels.slice(0, 3));
      });
    }
  });
}

test("an answer before the end of an upload counts", async (t) => {
  const server = createServer((_, response) => response.flushHeaders());
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  async function upload(): Promise<void> {
    const sending = request({ host: "127.0.0.1", port: (server.address() as AddressInfo).port, method });
    sending.write("a");
    await once(sending, "response");
    await once(sending.end("b"), "finish");
  }
  assert.equal((await broadcast(upload, ["c100"])).state, "succeeded");
});

describe("a request that is open at the return", () => {
  for (const [fault, expected] of [
    [undefined, "succeeded"],
    [429, "held"],
    ["reset", "held"],
  ] as const) {
    test(`is ${expected} after ${fault ?? 200}`, async (t) => {
      const { url } = await startChat(t, fault && { c100: fault });
      const forget = (body: string) =>
        once(
          request(url, { method })
            .on("error", () => {})
            .end(body),
          "finish",
        );
      assert.equal((await broadcast(forget, ["c100"])).state, expected);
    });
  }

  test("is in doubt without an answer, and leaves later rejections trusted", async (t) => {
    const { send, hung } = await startChat(t, { c100: "hang", c101: 429 });
    const { state, warnings } = await broadcast((each) => Promise.race([send(each), hung(each)]), ["c100"]);
    assert.equal(state, "held");
    assert.match(warnings, /was still open 5 s later.*limit concurrency outside the effect/);
    assert.equal((await broadcast(send, ["c101"])).state, "succeeded");
  });
});
