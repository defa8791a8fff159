import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { randomUUID } from "node:crypto";
import { after, before, test } from "node:test";
import { promisify } from "node:util";
import { effect, Permanent, step } from "../src/index.js";
import { start, startMailServer } from "./support/occurrences.js";
import { type Sidecar, startSidecar, TENURE } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const tenure = (...words: string[]) => promisify(execFile)(TENURE, [...words, "--address", sidecar.operatorAddress]);
const operate = (...words: string[]) => tenure(...words, "--reason", "checked");

test("a dropped answer is asked for again, and earlier work is not", async (t) => {
  const { accepted, send } = await startMailServer(t);
  const answers = ["{broken", '"bob"'];
  const ask = step("ask", (topic: string) => send(topic).then(() => (topic === "first" ? "" : answers.shift())));
  const email = effect("email", send);
  const handler = async () => {
    await ask("first");
    await email("ann");
    await email(JSON.parse((await ask("second")) ?? ""));
  };
  const job = await start(t, sidecar, handler, { attemptsMax: 2 });
  assert.equal((await job.ended()).state, "failed");
  await operate("job", "retry", job.name, "--from-step", "ask (second)", "--yes");
  assert.equal((await job.ended()).state, "succeeded");
  assert.deepEqual(accepted, ["first", "ann", "second", "second", "bob"]);
});

test("an effect whose key came from a dropped answer is held", async (t) => {
  const { accepted, send } = await startMailServer(t);
  const ask = step("draft", async () => ({ to: randomUUID() }));
  const email = effect("keyed", ({ to }: { to: string }) => send(to), { key: "to" });
  const handler = async () => {
    await email(await ask());
    throw new Permanent("a bad answer");
  };
  // A new effect waits for at most half of the run's time.
  const job = await start(t, sidecar, handler, { runTimeout: "8s" });
  await job.ended();
  const { stdout } = await operate("job", "retry", job.name, "--from-step", "draft", "--yes");
  assert.match(stdout, /1 effect followed/);
  assert.ok((await job.ended()).held);
  assert.equal(accepted.length, 1);
});

test("a settled effect returns the result that is added later", async (t) => {
  const { accepted, post } = await startMailServer(t, { ann: ["reset"] });
  const email = effect("receipt", async (to: string) => (await (await post(to)).json()) as { id: string });
  const job = await start(t, sidecar, async () => (await email("ann")).id, { attemptsMax: 2 });
  await job.ended();
  const { stdout } = await tenure("job", "held", job.name);
  const settle = [
    "dedup",
    "resolve",
    /dedup resolve (\S+)/.exec(stdout)?.[1] ?? "",
    "--attempt",
    "1",
    "--as",
    "completed",
    "--result",
  ];
  await operate(...settle, "");
  assert.equal((await job.ended()).state, "failed");
  await operate(...settle, '{"id": "m7"}');
  await operate("job", "retry", job.name);
  assert.equal((await job.ended()).state, "succeeded");
  assert.deepEqual(accepted, ["ann"]);
});
