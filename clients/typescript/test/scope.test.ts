import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { type Agent, effect, type Handler, RecordInProgress } from "../src/index.js";
import { settle, start, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const SCOPED = { key: (invoice: string) => invoice, scope: "job" } as const;
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

function drain(pay: (invoice: string) => Promise<string>): Handler {
  const skip = (error: unknown) => (error instanceof RecordInProgress ? "skipped" : Promise.reject(error));
  return async () => [await pay("a").catch(skip), await pay("b").catch(skip)];
}

const runNext = async (agent: Agent, job: string) => agent.waitForResult(await agent.triggerJob(job));

test("a held occurrence and the next pay once", async (t) => {
  const { accepted, send } = await startMailServer(t, { a: [504] });
  const { agent, name, ended } = await start(t, sidecar, drain(effect("pay", send, SCOPED)));
  const first = await ended();
  assert.ok(first.held);
  assert.deepEqual(await runNext(agent, name), ["skipped", "sent b"]);
  await settle(t, sidecar, name, "completed");
  assert.deepEqual(
    [await agent.waitForResult(first), accepted],
    [
      [null, "sent b"],
      ["a", "b"],
    ],
  );
});

test("only one occurrence asks for an approval", async (t) => {
  const { accepted, send } = await startMailServer(t);
  const pay = effect("pay", send, { ...SCOPED, approval: (invoice) => invoice === "a" });
  const { agent, name, lines } = await start(t, sidecar, drain(pay));
  await eventually(() => lines.some((line) => line.includes("waits for the approval")));
  assert.deepEqual(await runNext(agent, name), ["skipped", "sent b"]);
  const [request] = await agent.listApprovals(name);
  await sidecar.cli("approval", "approve", request?.id ?? "", "--reason", "test");
  await eventually(() => lines.filter((line) => line.includes("has succeeded")).length === 2);
  assert.deepEqual(
    [await runNext(agent, name), accepted],
    [
      ["sent a", "sent b"],
      ["b", "a"],
    ],
  );
});

test("an argument that varies may differ in a later occurrence", async (t) => {
  const work = t.mock.fn((_invoice: string, _note: string) => {});
  const pay = effect("pay", (invoice: string, note: string) => work(invoice, note), { ...SCOPED, varies: "note" });
  const { agent, name, ended } = await start(t, sidecar, (run) => pay("a", run.id));
  await ended();
  await runNext(agent, name);
  assert.deepEqual([(await ended()).state, work.mock.callCount()], ["succeeded", 1]);
});

test("a scope needs a key and a known name", () => {
  assert.throws(() => effect("pay", () => {}, { scope: "job" }), /needs a key/);
  assert.throws(() => effect("pay", () => {}, { scope: "fleet" as never }), /occurrence.*job/);
});
