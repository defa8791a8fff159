// The TypeScript agent of scenario.py, which describes its commands. agent.py is its counterpart.

const assert = require("node:assert/strict");
const { once: event } = require("node:events");
const { createInterface } = require("node:readline");
const { json } = require("node:stream/consumers");
const { getHeapSnapshot } = require("node:v8");
const { Agent, effect, LeaseHeld, step } = require("../../clients/typescript/dist/index.js");

const plan = JSON.parse(process.argv[2]);
const about = { owner: "tests", runbookUrl: "https://example.org/runbook" };
const logger = { info() {}, warn: console.error, error: console.error };
const agent = new Agent("ageing", { address: plan.address, ttl: "10m", timeout: "2m", slots: 8, logger });
const threads = [];
process.on("worker", (thread) => threads.push(thread));
// A program may pass one signal to every call.
const { signal } = new AbortController();
require("node:events").setMaxListeners(0, signal);

const campaign = (name) =>
  new Promise((resolve) => {
    agent.leader(name, async (lease) => {
      resolve(lease);
      await event(lease.signal, "abort");
    });
  });
const led = campaign("led");
const standby = campaign("standby");
const read = step("read", (number) => number);
const refund = effect("refund", () => "refunded", { approval: true });
agent.job("echo", { overlapPolicy: "allow", concurrentMax: 8, historyCount: 10, ...about }, () => read(1));
agent.job("refunds", about, () => refund());
const once = agent.idempotent((number) => number, { key: (number) => `key-${number}`, retention: "1s" });
const busy = agent.idempotent(() => {}, { key: () => "busy", payload: () => "busy", wait: "23h" });
const hold = async (name, wait) => (await agent.lease(name, { wait, signal })).release();

async function runRound(number) {
  assert.ok(await hold(`lease-${number}`, 0));
  assert.equal(await once(number), number);
  await (await led).checkpoint(number);
  const isRare = number % plan.rare === 0;
  await assert.rejects(hold(`refused-${number % plan.batch}`, isRare ? 50 : 0), LeaseHeld);
  if (!isRare) return;
  await agent.limit("free", { signal });
  assert.equal(await agent.waitForResult(await agent.triggerJob("echo"), { timeout: Infinity, signal }), 1);
}

async function observe() {
  for await (const { holders } of agent.observe("signal", { onOutage: "retry" })) if (holders.length) return;
}

/** Counts the live values of a thread. Compiled code is left out, because it comes and goes. */
async function countObjects(stream) {
  const { snapshot, nodes } = await json(await stream);
  const { node_fields: fields, node_types: types } = snapshot.meta;
  const isValue = types[0].map((type) => /^(object|closure|number|bigint|.*string)$/.test(type));
  return nodes.filter((type, index) => index % fields.length === 0 && isValue[type]).length;
}

let waits = [];
let done = 0;
let hasWaitEnded = false;
const commands = {
  async serve() {
    void agent.run();
    await led;
  },
  async wait(count) {
    waits = [
      standby,
      ...Array.from({ length: count }, (_, number) => hold(`held-${number}`, Infinity)),
      busy(),
      agent.limit("held", { wait: "23h" }),
      agent.waitForResult(await agent.triggerJob("refunds"), { timeout: Infinity }),
      observe(),
    ];
    void Promise.race(waits).then(() => {
      hasWaitEnded = true;
    });
  },
  async work(batches) {
    for (let batch = 0; batch < batches; batch++) {
      await Promise.all(Array.from({ length: plan.batch }, () => runRound(done++)));
    }
  },
  async count() {
    assert.ok(!hasWaitEnded);
    return (await countObjects(getHeapSnapshot())) + (await countObjects(threads[0].getHeapSnapshot()));
  },
  async finish() {
    await Promise.all(waits);
    assert.equal(threads.length, 1, "each session has one thread");
  },
};

async function main() {
  for await (const line of createInterface(process.stdin)) {
    const [command, argument] = line.split(" ");
    console.log(String((await commands[command](Number(argument))) ?? "done"));
  }
}

void main();
