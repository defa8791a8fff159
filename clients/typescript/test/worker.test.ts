import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, type TestContext, test } from "node:test";
import { Agent, type AgentOptions, InvalidArgument, NotNow, type Occurrence, type Run } from "../src/index.js";
import { PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/job", retryInitial: "100ms" };
let sidecar: Sidecar;

before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

function createAgent(t: TestContext, options: AgentOptions = {}) {
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const logger = { info: write, warn: write, error: write };
  const agent = new Agent("test", { address: sidecar.address, logger, ...PATIENT, ...options });
  t.after(() => agent.close());
  const logs = (text: string) => eventually(() => lines.find((line) => line.includes(text)));
  const serve = async () => {
    const served = agent.run({ handleSignals: false });
    await Promise.race([served, logs("serving")]);
    return { served };
  };
  const reaches = (job: string, state: Occurrence["state"]) =>
    eventually(async () => {
      for await (const each of agent.occurrences(job)) if (each.state === state) return each;
      return undefined;
    });
  return { agent, lines, logs, serve, reaches };
}

function gate() {
  let open = (): void => {};
  const opened = new Promise<void>((resolve) => {
    open = resolve;
  });
  return { open, opened };
}

const obey = (run: Run) => once(run.signal, "abort").then(() => run.throwIfEnded());

describe("a worker", { concurrency: true }, () => {
  test("prefers a name to a pattern and a longer pattern to a shorter one, and keeps to its slots", async (t) => {
    const { agent, logs, serve, reaches } = createAgent(t, { slots: 2 });
    const { open, opened } = gate();
    const seen: string[] = [];
    let active = 0;
    let most = 0;
    const handler = (name: string) => async (run: Run) => {
      seen.push(`${run.job}:${name}`);
      most = Math.max(most, ++active);
      await opened;
      active--;
    };
    agent.job("p-*", handler("short"));
    agent.job("p-long-*", handler("long"));
    await serve();
    agent.job("p-long-exact", JOB, handler("exact"));
    await logs('"p-long-exact": 2 at once');
    const jobs = ["p-a", "p-long-a", "p-long-exact"];
    for (const job of jobs.slice(0, 2)) await agent.applyJob(job, JOB);
    for (const job of jobs) await agent.triggerJob(job);
    await eventually(() => active === 2);
    open();
    for (const job of jobs) await reaches(job, "succeeded");
    assert.deepEqual([seen.sort(), most], [["p-a:short", "p-long-a:long", "p-long-exact:exact"], 2]);
  });

  test("defers without using up an attempt, and hands over the checkpoint", async (t) => {
    const { agent, serve, reaches } = createAgent(t);
    const seen: unknown[] = [];
    agent.job("deferred", { ...JOB, attemptsMax: 1 }, async (run) => {
      seen.push(run.lastCheckpoint);
      await run.checkpoint({ page: 2 });
      run.spend({ usd: 0.25 });
      if (seen.length === 1) throw new NotNow({ after: "100ms", reason: "busy" });
    });
    await serve();
    await agent.triggerJob("deferred");
    assert.equal((await reaches("deferred", "succeeded")).cost.usd, 0.5);
    assert.deepEqual(seen, [undefined, { page: 2 }]);
  });

  test("reports a success whose result cannot be stored", async (t) => {
    const { agent, lines, serve, reaches } = createAgent(t);
    const circle: unknown[] = [];
    circle.push(circle);
    agent.job("large", JOB, () => "x".repeat(900_001));
    agent.job("circle", JOB, () => circle);
    await serve();
    for (const job of ["large", "circle"]) {
      await agent.triggerJob(job);
      assert.equal((await reaches(job, "succeeded")).attempt, 1);
    }
    assert.equal(lines.filter((line) => line.includes("result is not stored")).length, 2);
  });

  test("aborts a handler at its timeout", async (t) => {
    const { agent, logs, serve, reaches } = createAgent(t);
    agent.job("slow", { ...JOB, runTimeout: "2s", attemptsMax: 1 }, obey);
    await serve();
    await agent.triggerJob("slow");
    await logs("must stop: timeout");
    assert.match(JSON.stringify(await reaches("slow", "failed")), /timeout/);
  });

  test("acknowledges a kill only when the handler has stopped", async (t) => {
    const { agent, lines, logs, serve, reaches } = createAgent(t);
    const { open, opened } = gate();
    let run: Run | undefined;
    agent.job("killed", { ...JOB, interruptGrace: "5m" }, async (given) => {
      run = given;
      await opened;
      run.throwIfEnded();
    });
    await serve();
    await agent.triggerJob("killed");
    await eventually(() => run);
    await sidecar.cli("kill", "killed", "--reason", "test", "--no-wait");
    await logs("must stop: killed");
    assert.deepEqual([run?.signal.aborted, run?.valid, (run?.remainingMs() ?? 0) > 0], [true, false, true]);
    await reaches("killed", "running");
    assert.ok(!lines.some((line) => line.includes("has stopped as requested")));
    open();
    await reaches("killed", "cancelled");
  });

  test("keeps the slot of a lost run until its handler has ended", async (t) => {
    const { agent, logs, serve, reaches } = createAgent(t);
    const { open, opened } = gate();
    agent.job("stuck", { ...JOB, interruptGrace: "1s" }, () => opened);
    agent.job("next", JOB, () => {});
    await serve();
    await agent.triggerJob("stuck");
    await logs("starts: attempt");
    await sidecar.cli("kill", "stuck", "--reason", "test", "--no-wait");
    await logs("0 at once");
    await agent.triggerJob("next");
    await reaches("next", "pending");
    open();
    await reaches("next", "succeeded");
    await logs("finished anyway");
  });

  test("lets a run finish during a pause", async (t) => {
    const { agent, logs, serve, reaches } = createAgent(t);
    const { open, opened } = gate();
    agent.job("paused", JOB, (run) => opened.then(() => run.throwIfEnded()));
    await serve();
    await agent.triggerJob("paused");
    await logs("starts: attempt");
    await sidecar.cli("pause", "paused", "--reason", "test");
    open();
    assert.equal((await reaches("paused", "succeeded")).attempt, 1);
  });

  test("rejects a definition that the sidecar rejects, and warns of a job that does not exist", async (t) => {
    const bad = createAgent(t);
    bad.agent.job("bad", { ...JOB, schedule: "99 * * * *" }, () => {});
    await assert.rejects(bad.agent.run({ handleSignals: false }), InvalidArgument);
    const { agent, logs, serve } = createAgent(t);
    agent.job("misspelled", () => {});
    await serve();
    await logs('has no job "misspelled"');
  });

  test("can be closed by its own handler, which is still reported", async (t) => {
    const { agent, serve } = createAgent(t);
    const other = createAgent(t);
    agent.job("closing", JOB, () => agent.close());
    const { served } = await serve();
    await other.agent.triggerJob("closing");
    await served;
    assert.equal((await other.reaches("closing", "succeeded")).attempt, 1);
  });

  test("stops while it waits for a sidecar", async (t) => {
    const { agent, logs } = createAgent(t, { address: `unix:${sidecar.directory}/missing.sock`, timeout: "200ms" });
    const stop = new AbortController();
    agent.job("waiting", () => {});
    const served = agent.run({ signal: stop.signal });
    await logs("cannot serve jobs yet");
    stop.abort();
    await served;
    assert.equal(process.listenerCount("SIGTERM"), 0);
  });
});

test("a worker aborts its run when the session is lost, and serves again in a new one", async (t) => {
  const { agent, logs, serve, reaches } = createAgent(t, { ttl: "4s" });
  let starts = 0;
  agent.job("outage", { ...JOB, attemptsMax: 10 }, (run) => (++starts === 1 ? obey(run) : undefined));
  await serve();
  await agent.triggerJob("outage");
  await logs("starts: attempt");
  sidecar.signal("SIGSTOP");
  await logs("has stopped; it had already been lost").finally(() => sidecar.signal("SIGCONT"));
  assert.ok((await reaches("outage", "succeeded")).attempt > 1);
});
