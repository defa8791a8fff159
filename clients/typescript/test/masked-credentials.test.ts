/** A credential in an argument or an error reaches neither the cluster's files nor an operator's terminal. */

import assert from "node:assert/strict";
import { readdirSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { Agent, effect, NotDone, step } from "../src/index.js";
import { PATIENT } from "./support/connections.js";
import { start } from "./support/occurrences.js";
import { eventually, startSidecar } from "./support/sidecar.js";

const SECRET = "hunter2x9Zq";
const TEXT = `401 for https://bank.test/pay?api_key=${SECRET}&to=ann with sk_live_${SECRET}`;

test("a secret is neither stored nor shown", async (t) => {
  const sidecar = await startSidecar();
  const operator = new Agent("operator", { address: sidecar.operatorAddress, ...PATIENT });
  const read = step("read", () => Promise.reject(new Error(TEXT)));
  const decline = effect("decline", () => Promise.reject(new NotDone(TEXT)));
  const pay = effect("pay", (_order: { to: string; apiKey: string }) => "paid", { approval: true });
  const refund = effect("refund", (_apiKey: string) => Promise.reject(new Error("failed", { cause: new Error(TEXT) })));
  const job = await start(t, sidecar, async () => {
    await read().catch(() => {});
    await decline().catch(() => {});
    await pay({ to: "ann", apiKey: SECRET });
    await refund(SECRET);
  });
  t.after(() => operator.close().then(sidecar.stop));

  const request = await eventually(async () => (await operator.listApprovals(job.name))[0]);
  const shown = [await sidecar.cli("approval", "ls"), await sidecar.cli("approval", "show", request.id)];
  await operator.decideApproval(request, { approve: true });
  await job.ended();
  await assert.rejects(job.agent.idempotent(() => Promise.reject(new Error(TEXT)), { key: () => "once" })(), {
    message: TEXT,
  });
  for (const command of [
    ["audit", "--json"],
    ["job", "show", job.name],
    ["explain", job.name, "--json"],
  ]) {
    shown.push(await sidecar.cli(...command).catch((error) => error.stdout));
  }
  const paths = readdirSync(sidecar.directory, { recursive: true }).map((each) =>
    join(sidecar.directory, String(each)),
  );
  const stored = paths.filter((each) => statSync(each).isFile()).map((each) => readFileSync(each, "latin1"));

  for (const texts of [shown, stored]) {
    assert.ok(texts.some((each) => each.includes("api_key=***&to=ann")));
    assert.equal(texts.filter((each) => each.includes(SECRET)).length, 0);
  }
});
