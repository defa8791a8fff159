import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { test } from "node:test";
import { Agent } from "../src/index.js";
import { PATIENT } from "./support/connections.js";
import { JOB } from "./support/occurrences.js";
import { ACTIONS, SCRIPT, startShop } from "./support/shop.js";
import { eventually, startSidecar, tieToThisProcess } from "./support/sidecar.js";

const TURNS = [0, 1, 2, 3, 4];
const POINTS = [...TURNS.map((turn) => `turn ${turn}`), ...SCRIPT.flat()];

// All loops run in one process, and each stalls at its own point. So one SIGKILL hits every point.
test("killed loops neither pay nor act twice", async (t) => {
  const sidecar = await startSidecar();
  const client = new Agent("test", { address: sidecar.address, ...PATIENT });
  t.after(() => client.close().then(sidecar.stop));
  const startReplica = () => {
    const program = [join(__dirname, "support/loops.js"), sidecar.address, "loop-*"];
    const child = spawn(process.execPath, program, { stdio: "ignore" });
    tieToThisProcess(child);
    const closed = once(child, "close");
    const kill = () => child.kill("SIGKILL") && closed;
    t.after(kill);
    return kill;
  };
  const kill = startReplica();
  const forms = ["whole", "streamed", "by hand"].flatMap((form) => POINTS.map((point) => ({ form, point })));
  let stalled = 0;
  const cases = await Promise.all(
    forms.map(async ({ form, point }, index) => {
      const shop = await startShop(t, SCRIPT, { [point]: ["crash"] });
      const job = `loop-${index}`;
      shop.onCrash = () => stalled++;
      await client.applyJob(job, JOB);
      await client.triggerJob(job, { payload: { url: shop.url, form } });
      return { form, point, shop, job };
    }),
  );
  await eventually(() => stalled === cases.length);
  await kill();
  startReplica();

  for (const { form, point, shop, job } of cases) {
    await t.test(`${form}, killed in ${point}`, async () => {
      const { held, state, attempt } = await eventually(async () => {
        const { value } = await client.occurrences(job).next();
        return value && (value.held || value.ended) ? value : undefined;
      });
      const actions = shop.done.filter((name) => name !== "lookup").sort();
      if (ACTIONS.includes(point) || (point === "lookup" && form === "by hand")) {
        assert.ok(held);
        assert.deepEqual(shop.paid, TURNS.slice(0, SCRIPT.findIndex((turn) => turn.includes(point)) + 1));
        assert.deepEqual(actions, [...new Set(actions)]);
      } else {
        assert.deepEqual([state, attempt, shop.paid, actions], ["succeeded", 2, TURNS, ACTIONS]);
        assert.equal(shop.done.length - actions.length, point === "lookup" ? 2 : 1);
      }
    });
  }
});
