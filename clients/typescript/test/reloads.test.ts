/**
 * Hot reloads. Each call of `evaluate` stands for one evaluation of a module, as `next dev` 16 makes them: in one
 * process with NODE_ENV "development", also without an edit, and while routes still use the earlier copies.
 */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { dirname } from "node:path";
import { after, before, beforeEach, type TestContext, test } from "node:test";
import { SessionService } from "../src/base/generated/tenure/v1/session_pb.js";
import * as tenure from "../src/index.js";
import { connect, PATIENT } from "./support/connections.js";
import { effect } from "./support/definitions.js";
import { JOB, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar, TENURE } from "./support/sidecar.js";

let sidecar: Sidecar;
let lines: string[];
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());
beforeEach(() => {
  process.env.NODE_ENV = "development";
  lines = [];
});

function create(t: TestContext, { Agent } = tenure, name = "web"): tenure.Agent {
  const write = (line: string): void => void lines.push(line);
  const logger = { info: write, warn: write, error: write };
  const agent = new Agent(name, { address: sidecar.address, logger, ...PATIENT });
  t.after(() => agent.close());
  return agent;
}

function evaluate(agent: tenure.Agent, jobs: Record<string, tenure.Handler>, options?: tenure.ServeOptions) {
  for (const [name, handler] of Object.entries(jobs)) agent.job(name, JOB, handler);
  return { agent, served: agent.run(options) };
}

function loadAgain(): typeof tenure {
  const index = require.resolve("../src/index.js");
  for (const path of Object.keys(require.cache)) if (path.startsWith(dirname(index))) delete require.cache[path];
  return require(index);
}

async function list<T>(items: AsyncIterable<T>): Promise<T[]> {
  const found = [];
  for await (const each of items) found.push(each);
  return found;
}

const hasWorkers = (agent: tenure.Agent, job: string, count: number) =>
  eventually(async () => (await list(agent.listJobs(job)))[0]?.workers === count);
const ended = (agent: tenure.Agent, job: string) =>
  eventually(async () => (await list(agent.occurrences(job))).find((each) => /succeeded|unknown/.test(each.state)));
const count = (type: string): number =>
  (process.report.getReport() as { libuv: { type: string }[] }).libuv.filter((each) => each.type === type).length;

test("after 30 reloads only the newest code serves, and nothing has leaked", async (t) => {
  const { connection } = connect(t, sidecar.operatorAddress);
  const sessions = async () => (await connection.unary(SessionService.method.listSessions, {})).sessions.length;
  const threads = () => (process.report.getReport() as { workers: unknown[] }).workers.length;
  const listeners = process.listenerCount("SIGTERM");
  const seen: number[] = [];
  const first = evaluate(create(t), { mail: () => {}, removed: () => {} });
  await hasWorkers(first.agent, "removed", 1);
  const sockets = (await sessions()) && count("pipe");
  for (let edit = 1; edit <= 30; edit++) {
    const { agent } = evaluate(create(t, edit % 10 ? tenure : loadAgain()), { mail: () => void seen.push(edit) });
    // Like a route, this triggers the job before the cluster knows of the reload.
    if (edit % 10 === 0) await agent.triggerJob("mail", { payload: edit });
    await list(agent.listJobs("mail"));
    await eventually(() => lines.filter((line) => line.startsWith("serving")).length > edit);
    await eventually(() => seen.length === Math.floor(edit / 10));
  }
  await eventually(async () => (await sessions()) === 1 && threads() === 1 && count("pipe") <= sockets).catch(
    async () => assert.fail(`${await sessions()} sessions, ${threads()} threads, ${count("pipe")}/${sockets} sockets`),
  );
  assert.deepEqual([seen, process.listenerCount("SIGTERM")], [[10, 20, 30], listeners + 1]);
  await first.served;
  await hasWorkers(first.agent, "removed", 0);
  assert.equal(await first.agent.idempotent(() => "usable", { key: () => "old copy" })(), "usable");
});

test("a run that was assigned just before the reload gets the new code", async (t) => {
  const seen: string[] = [];
  const { agent } = evaluate(create(t), { race: () => void seen.push("old") });
  await hasWorkers(agent, "race", 1);
  // The event loop is blocked meanwhile, so the assignment waits in the session's thread.
  execFileSync(TENURE, ["job", "trigger", "race", "--reason", "test", "--address", sidecar.operatorAddress]);
  evaluate(create(t), { race: () => void seen.push("new") });
  assert.deepEqual([(await ended(agent, "race")).state, seen], ["succeeded", ["new"]]);
});

for (const [job, finishTimeout, expected] of [
  ["finishes", "60s", ["old", "old done"]],
  ["continues", 0, ["old", "new done"]],
] as const) {
  test(`a run in flight ${job}, and repeats no effect`, async (t) => {
    const { accepted, send } = await startMailServer(t);
    const reloaded = new AbortController();
    const release = ({ effect }: typeof tenure, version: string) => {
      const email = effect("email", (_to: string) => send(version));
      return async (run: tenure.Run) => {
        await email("ann");
        lines.push("sent");
        if (version === "old") await once(finishTimeout ? reloaded.signal : run.signal, "abort");
        run.throwIfEnded();
        await send(`${version} done`);
      };
    };
    const { agent } = evaluate(create(t), { [job]: release(tenure, "old") }, { finishTimeout });
    await hasWorkers(agent, job, 1);
    await agent.triggerJob(job);
    await eventually(() => lines.includes("sent"));
    const copy = loadAgain();
    evaluate(create(t, copy), { [job]: release(copy, "new") });
    await eventually(() => lines.filter((line) => line.startsWith("serving")).length === 2);
    reloaded.abort();
    assert.deepEqual([(await ended(agent, job)).state, accepted], ["succeeded", expected]);
  });
}

test("an agent that is kept gets the new handler and definition", async (t) => {
  process.env.NODE_ENV = "production";
  const seen: string[] = [];
  const { agent, served } = evaluate(create(t), { kept: () => void seen.push("old") });
  await hasWorkers(agent, "kept", 1);
  agent.job("kept", { ...JOB, schedule: "0 7 1 1 *" }, () => void seen.push("new"));
  const again = agent.run();
  await eventually(async () => (await list(agent.listJobs("kept")))[0]?.nextDue);
  await agent.triggerJob("kept");
  await ended(agent, "kept");
  await Promise.all([served, again, agent.close()]);
  assert.deepEqual(seen, ["new"]);
});

for (const kept of [false, true]) {
  test(`an effect that a reload renames is held, with ${kept ? "a kept" : "a new"} agent`, async (t) => {
    const { accepted, send } = await startMailServer(t);
    const job = `renamed-${kept}`;
    const define = (name: string) => effect(name, (to: string) => send(to), { key: (to) => to });
    const email = define(job);
    const agent = create(t);
    const handler = async () => {
      await email("ann");
      const renamed = define("renamed");
      const next = kept ? agent : create(t);
      next.job(job, () => renamed("ann"));
      void next.run();
      throw new tenure.Retry();
    };
    agent.job(job, { ...JOB, runTimeout: "4s" }, handler);
    void agent.run();
    await hasWorkers(agent, job, 1);
    await agent.triggerJob(job);
    assert.deepEqual([(await ended(agent, job)).held, accepted], [true, ["ann"]]);
  });
}

test("other agents, and replicas outside development, keep serving", async (t) => {
  const { agent } = evaluate(create(t), { shared: () => {} });
  evaluate(create(t), { other: () => {} });
  evaluate(create(t, tenure, "second"), { shared: () => {} });
  delete process.env.NODE_ENV;
  evaluate(create(t), { shared: () => {} });
  await Promise.all([hasWorkers(agent, "shared", 3), hasWorkers(agent, "other", 1)]);
  assert.equal(lines.filter((line) => line.includes("set NODE_ENV=development")).length, 1);
});
