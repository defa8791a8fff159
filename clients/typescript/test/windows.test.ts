/** The client on a simulated Windows. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { Agent } from "../src/index.js";
import { requireSupported, toSettings } from "../src/session/connection/options.js";

Object.defineProperty(process, "platform", { value: "win32" });
const address = `unix:${__dirname}/absent.sock`;

test("a Unix socket fails at its first use, with a pointer to WSL 2", async () => {
  const [worker, leader, caller] = [1, 2, 3].map(() => new Agent("shop", { address })) as [Agent, Agent, Agent];
  worker.job("report", { owner: "you", runbookUrl: "https://wiki.example", schedule: "manual" }, async () => {});
  leader.leader("poller", async () => {});
  await assert.rejects(worker.run(), /Windows.*WSL 2/);
  await assert.rejects(leader.run(), /Windows.*WSL 2/);
  await assert.rejects(caller.triggerJob("report", { reason: "test" }), /Windows.*WSL 2/);
});

test("one TCP address is enough", () => {
  const { addresses } = toSettings("shop", { address: `${address},127.0.0.1:1` });
  assert.doesNotThrow(() => requireSupported(addresses));
});
