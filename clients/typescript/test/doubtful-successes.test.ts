import assert from "node:assert/strict";
import { after, before, type TestContext, test } from "node:test";
import { CallNotice } from "../src/base/generated/tenure/v1/job_pb.js";
import { currentDurableRun } from "../src/durable/attachment.js";
import { effect, type Handler, type Run, step } from "../src/index.js";
import { CallLog } from "../src/jobs/reporting/call-log.js";
import { settle, start } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const charge = effect("charge", (_amount: number) => {});
const bill = effect("bill", (_order: number, _amount: number) => {}, { key: (order) => order });
const connect = step("connect", () => ({ close() {} }));
const fill = step("fill", (cart: { token?: string }) => {
  cart.token = "T1";
});
const failOnce = (run: Run) => assert.ok(run.attempt > 1);

/** Runs each handler to its success, past any hold, and returns what the overview shows. The last one must be shown. */
async function listShown(t: TestContext, ...handlers: Handler[]): Promise<string[]> {
  const names: string[] = [];
  for (const handler of handlers) {
    const { name, ended } = await start(t, sidecar, handler);
    if ((await ended()).held) await settle(t, sidecar, name, "retry");
    assert.equal((await ended()).state, "succeeded");
    names.push(name);
  }
  return eventually(async () => {
    const status = JSON.parse(await sidecar.cli("status", "--json"));
    const latest: { job: string; text: string }[] = status.doubtful_successes?.latest ?? [];
    const shown = names.map((name) => latest.flatMap(({ job, text }) => (job === name ? text : [])).join(", "));
    return shown.at(-1) ? shown : undefined;
  });
}

test("status shows each kind, and no healthy job", async (t) => {
  const shown = await listShown(
    t,
    async () => {
      await connect();
      await bill(7, 5);
      await bill(7, 5);
    },
    (run) => bill(Math.min(run.attempt, 2), 5).then(() => failOnce(run)),
    (run) => fill({}).then(() => failOnce(run)),
    () => charge(5).then(() => charge(5)),
  );
  assert.deepEqual(shown, ["", "a skipped effect", "unrestored state", "merged effects"]);
});

test("a success carries the notice of a lost report", async (t) => {
  t.mock.method(CallLog.prototype, "send", () => {});
  const noticed = step("noticed", () => {
    const { notices } = currentDurableRun()?.state ?? assert.fail();
    // The second notice of a call gets an entry of its own, which counts as a replay.
    for (const notice of [CallNotice.MERGED, CallNotice.STATE_NOT_RESTORED] as const) {
      notices.add(notice, { key: "k", name: "book", detail: "" });
    }
  });
  assert.deepEqual(await listShown(t, () => noticed()), ["unrestored state"]);
});
