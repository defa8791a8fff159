/** Each part works without those after it, and is loaded only by a program or an occurrence that needs it. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cpSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { join, resolve } from "node:path";
import { after, before, test } from "node:test";
import { promisify } from "node:util";
import { PATIENT } from "./support/connections.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

const PACKAGE = resolve(__dirname, "../..");
const NAMES = "{ Agent, effect, logFields, meteredFetch, OccurrenceFailed, patient, Permanent, step }";
const HEADERS = {
  cjs: `const ${NAMES} = require("tenure");`,
  mjs: `import ${NAMES} from "tenure";
    import { createRequire } from "node:module";
    const require = createRequire(import.meta.url);`,
};
const LEADER = `
  let token;
  agent.leader("chief", async (lease) => {
    token = lease.token;
    terminate();
    await aborted(lease.signal);
  });
  await agent.run();
  return [token > 0n, logFields()];`;

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

interface Ended {
  result: unknown;
  /** The package's files that the main thread has loaded. */
  loaded: string[];
  /** The files of any package that it has loaded after `terminate`. */
  late: string[];
  log: string;
}

/** Runs `body` in a new process, with a copy of the built package that lacks the `deleted` directories. */
async function runProgram(body: string, deleted: string[] = [], format: keyof typeof HEADERS = "cjs"): Promise<Ended> {
  const directory = mkdtempSync(join(sidecar.directory, "program-"));
  const copy = join(directory, "node_modules/tenure");
  cpSync(resolve(__dirname, "../src"), join(copy, "dist"), {
    recursive: true,
    filter: (path) => !path.endsWith(".map"),
  });
  cpSync(join(PACKAGE, "package.json"), join(copy, "package.json"));
  symlinkSync(join(PACKAGE, "node_modules"), join(copy, "node_modules"));
  for (const part of deleted) rmSync(join(copy, "dist", part), { recursive: true });
  const source = `${HEADERS[format]}
    const agent = new Agent("parts", ${JSON.stringify({ address: sidecar.address, ...PATIENT })});
    const JOB = { owner: "tests", runbookUrl: "https://example.com", retryInitial: "100ms" };
    const aborted = (signal) => require("node:events").once(signal, "abort");
    const outcome = async (...args) => agent.waitForResult(await agent.triggerJob(...args)).catch((error) => error);
    let early = [];
    function terminate() {
      early = Object.keys(require.cache);
      process.kill(process.pid, "SIGTERM");
    }
    (async () => { ${body} })().then(async (result) => {
      await agent.close();
      const all = Object.keys(require.cache);
      const loaded = all.flatMap((file) => file.split("/node_modules/tenure/dist/").slice(1));
      console.log(JSON.stringify({ result, loaded, late: all.filter((file) => !early.includes(file)) }));
    });`;
  const file = join(directory, `main.${format}`);
  writeFileSync(file, source);
  const { stdout, stderr } = await promisify(execFile)(process.execPath, [file], {
    timeout: 120_000,
    killSignal: "SIGKILL",
  });
  return { ...JSON.parse(stdout), log: stderr };
}

const partsOf = (files: string[]): string => [...new Set(files.map((file) => file.split("/")[0]))].sort().join(" ");

test("leases and records work without election", async () => {
  const body = `
    const double = agent.idempotent((n) => 2 * n, { key: String });
    return [(await agent.lease("lock")).valid, await double(2)];`;
  const { result } = await runProgram(body, ["election", "jobs", "durable", "models", "integrations"]);
  assert.deepEqual(result, [true, 4]);
});

for (const format of ["cjs", "mjs"] as const) {
  test(`a leader works without jobs, in ${format}`, async () => {
    const { result } = await runProgram(LEADER, ["jobs", "durable", "models", "integrations"], format);
    assert.deepEqual(result, [true, {}]);
  });

  test(`a plain job works without durable calls, in ${format}`, async () => {
    const body = `
      agent.job("${format}", { ...JOB, maxCost: 1 }, async (run) => {
        run.spend({ usd: 0.01 });
        if (!run.payload.n) throw new Permanent("no number");
        if (run.attempt > 1) return [run.attempt, run.lastCheckpoint, (await run.command(["true"])).status];
        await run.checkpoint({ n: 2 * run.payload.n });
        throw new Error("once more");
      });
      await agent.applyJob("${format}", { ...JOB, maxCost: 1 });
      agent.run();
      const failure = await outcome("${format}", { payload: {} });
      return [failure instanceof OccurrenceFailed, failure.facts.error, await outcome("${format}", { payload: { n: 21 } })];`;
    const { result } = await runProgram(body, ["durable", "models", "integrations"], format);
    assert.deepEqual(result, [true, "no number", [2, { n: 42 }, 0]]);
  });
}

test("a leader loads no later part, and nothing in its shutdown", async () => {
  const { loaded, late } = await runProgram(LEADER, [], "mjs");
  assert.equal(partsOf(loaded), "api base election index.js session");
  assert.ok(loaded.length <= 80, `a leader loads ${loaded.length} modules: ${loaded.join(" ")}`);
  assert.deepEqual(late, []);
});

test("a recorded path is checked in a process without effects", async () => {
  await runProgram(`
    const done = effect("reserve", () => 1);
    const unclear = effect("charge", () => Promise.reject(new Error("lost")), { inDoubt: "repeat" });
    await agent.applyJob("changed", { ...JOB, attemptsMax: 1 });
    agent.job("changed", () => done().then(() => unclear()));
    agent.run();
    await outcome("changed");`);
  const body = `
    agent.job("changed", () => "done");
    agent.run();
    return agent.waitForResult(await agent.retryJob("changed")).catch((error) => error.reason);`;
  const { result, log } = await runProgram(body, ["models", "integrations"]);
  assert.equal(result, "HELD");
  assert.match(log, /last try of charge is in doubt.*returned without reaching the earlier effect reserve/s);
});

/** Returns a program that serves one run, and has `finishTimeout` for its shutdown. */
function serveOne(job: string, handler: string, finishTimeout: string): string {
  return `
    await agent.applyJob("${job}", JOB);
    await agent.triggerJob("${job}");
    agent.job("${job}", async (run) => { ${handler} });
    await agent.run({ finishTimeout: "${finishTimeout}" });`;
}

test("a shutdown loads nothing to stop a plain run", async () => {
  const handler = "terminate(); await aborted(run.signal); run.spend({ usd: 1 }); throw new Error('stopped')";
  const { loaded, late, log } = await runProgram(serveOne("stopped", handler, "0s"));
  assert.match(log, /is handed back/);
  assert.equal(partsOf(loaded), "api base index.js jobs session");
  assert.deepEqual(late, []);
});

test("a shutdown loads nothing to hand a run over", async () => {
  const definition = 'const send = effect("send", (n) => n);';
  const handler = "terminate(); for (let n = 0; ; n++) await send(n)";
  const { late, log } = await runProgram(definition + serveOne("handed", handler, "15s"));
  assert.match(log, /is handed over/);
  assert.deepEqual(late, []);
});

test("the test helper loads every part", async () => {
  const { loaded } = await runProgram('require("tenure/testing")');
  assert.equal(partsOf(loaded), "api base durable election index.js integrations jobs models session");
});

test("a first step during a shutdown loads nothing", async () => {
  const body = `
    let sum;
    const add = require("tenure").step("sum", (n) => n + 1);
    await agent.applyJob("first-step", JOB);
    agent.job("first-step", async () => {
      terminate();
      sum = await add(2);
    });
    await agent.triggerJob("first-step");
    await agent.run();
    return sum;`;
  const { result, late, log } = await runProgram(body);
  assert.deepEqual([result, late], [3, []], log);
});
