/** The warning for an agent that does not pass `strict`, and the advice of holds. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, before, test } from "node:test";
import { silent } from "../src/base/log.js";
import { Agent, effect, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { PATIENT } from "./support/connections.js";
import { JOB, serveJob } from "./support/occurrences.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const pay = effect("pay", (order: number) => order);
const count = (lines: string[]) => lines.filter((line) => /does not set strict.*strict: true/.test(line)).length;
const logTo = (lines: string[]) => ({ ...silent, warn: (line: string) => void lines.push(line) });

for (const mode of [{}, { strict: false }, { strict: true }]) {
  const warnings = "strict" in mode ? 0 : 1;

  test(`effects give ${warnings} warnings with ${JSON.stringify(mode)}`, async (t) => {
    const counts: number[] = [];
    async function handler(): Promise<void> {
      for (const call of [step("read", () => 0), () => pay(1), () => pay(2)]) {
        await call();
        counts.push(count(lines));
      }
    }
    const { agent, name, lines, ended } = serveJob(t, sidecar, randomUUID(), handler, {}, mode);
    await agent.applyJob(name, JOB);
    await agent.triggerJob(name);
    await ended();
    assert.deepEqual(counts, [0, warnings, warnings]);
  });

  test(`idempotent calls give ${warnings} warnings with ${JSON.stringify(mode)}`, async () => {
    for (const options of [{}, { onOwnerLoss: "unknown" }] as const) {
      const lines: string[] = [];
      await using agent = new Agent("tests", { address: sidecar.address, ...PATIENT, logger: logTo(lines), ...mode });
      const key = () => randomUUID();
      const unsafe = agent.idempotent(() => 1, { key, ...options });
      await agent.idempotent(() => 1, { key, onOwnerLoss: "unknown", otherErrors: "inDoubt" })();
      assert.equal(count(lines), 0);
      await Promise.all([unsafe(), unsafe()]);
      assert.equal(count(lines), warnings);
    }
  });
}

test("the test helper does not warn", async () => {
  const lines: string[] = [];
  const logger = logTo(lines);
  await using agent = new Agent("tests", { logger });
  const handler = agent.job("job", () => pay(1));
  assert.deepEqual([(await runHandler(handler, { logger })).state, lines], ["succeeded", []]);
});

for (const [options, secondReason, expected] of [
  [{}, "late", "held"],
  [{ key: "order" }, "too late", "failed"],
] as const) {
  test(`a repeated tool that is ${expected} names the working forms`, async () => {
    const refund = effect("refund", (_: { order: number; reason: string }) => 1, options);
    await using agent = new Agent("tests", { strict: true });
    const handler = agent.job("job", async () => {
      for (const reason of ["late", secondReason]) await refund({ order: 7, reason });
    });
    const { state, thrown } = await runHandler(handler, { logger: silent });
    assert.equal(state, expected);
    assert.match(String(thrown), /tool call's ID.*adapter's oneWrite/);
  });
}
