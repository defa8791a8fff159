import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { existsSync, mkdtempSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { after, before, describe, type TestContext, test } from "node:test";
import { Agent, type Handler, InvalidArgument, type Run, RunEnded } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar, tieToThisProcess } from "./support/sidecar.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/job", interruptGrace: "6s", attemptsMax: 1 };
/** Notes SIGTERM, and has a grandchild that ignores it. The end of its input shows that the agent watches it. */
const STUBBORN = [
  "sh",
  "-c",
  `cat; trap 'touch term' TERM; sh -c "trap '' TERM; sleep 600 & echo \\$! > p; mv p pid; wait" & wait; wait`,
];
let sidecar: Sidecar;

before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

function alive(pid: number): boolean {
  try {
    return !readFileSync(`/proc/${pid}/status`, "utf8").includes("State:\tZ");
  } catch {
    return false;
  }
}

function workplace() {
  const cwd = mkdtempSync(join(sidecar.directory, "command-"));
  const grandchild = () => eventually(() => existsSync(`${cwd}/pid`) && Number(readFileSync(`${cwd}/pid`, "utf8")));
  return { cwd, grandchild };
}

async function start(t: TestContext, job: string, handler: Handler, more = {}) {
  const logger = { info() {}, warn() {}, error() {} };
  const agent = new Agent("test", { address: sidecar.address, logger, ...PATIENT });
  t.after(() => agent.close());
  const stop = new AbortController();
  agent.job(job, { ...JOB, ...more }, handler);
  const served = agent.run({ handleSignals: false, signal: stop.signal, finishTimeout: "0s" });
  await eventually(() => agent.triggerJob(job).catch(() => undefined));
  const reaches = (state: string) =>
    eventually(async () => {
      for await (const each of agent.occurrences(job)) if (each.state === state) return true;
      return false;
    });
  return { reaches, served, stop };
}

describe("run.command", { concurrency: true }, () => {
  test("passes large input and output, the directory and the environment", async () => {
    const input = "é".repeat(1_000_000);
    const { cwd } = workplace();
    const { thrown } = await runHandler(async (run) => {
      const options = { input, cwd, env: { WORD: "x" }, captureOutput: true };
      const result = await run.command(["/bin/sh", "-c", 'cat; echo "$WORD $PWD" >&2; exit 3'], options);
      assert.deepEqual(result, { status: 3, signal: null, stdout: input, stderr: `x ${cwd}\n` });
      await assert.rejects(run.command(["false"], { input, check: true }), { status: 1 });
      await assert.rejects(run.command(["no-such-command"]), { code: "ENOENT" });
      await assert.rejects(run.command("ls -l" as never), InvalidArgument);
      const left = await run.command(["sh", "-c", "sleep 600 & echo $!"], { captureOutput: true });
      assert.ok(!alive(Number(left.stdout)));
    });
    assert.ifError(thrown);
  });

  test("reports only the processes that it had to kill", async (t) => {
    const { reaches } = await start(t, "leftovers", async (run: Run) => {
      await run.command(["bash", "-c", "exec > >(cat >/dev/null); echo fine"]);
      await run.command(["sh", "-c", "sleep 600 &"]);
    });
    await reaches("succeeded");
    const text = await sidecar.cli("explain", "leftovers");
    assert.deepEqual(text.match(/leftover process.*/g), ["leftover process (sleep)"]);
  });

  test("is gone when a kill returns, and other children stay", async (t) => {
    const { cwd, grandchild } = workplace();
    const errors: unknown[] = [];
    let other = 0;
    const { reaches } = await start(t, "killed", async (run: Run) => {
      const plain = spawn("sleep", ["600"], { stdio: "ignore" });
      t.after(() => plain.kill());
      other = Number(plain.pid);
      for (const argv of [STUBBORN, ["touch", "late"]]) await run.command(argv, { cwd }).catch((e) => errors.push(e));
    });
    const pid = await grandchild();
    await sidecar.cli("kill", "killed", "--reason", "test");
    assert.deepEqual([alive(pid), alive(other)], [false, true]);
    assert.deepEqual([existsSync(`${cwd}/term`), existsSync(`${cwd}/late`)], [true, false]);
    assert.equal(errors.filter((each) => each instanceof RunEnded).length, 2);
    await reaches("cancelled");
  });

  test("is gone when a timeout is reported, even without await", async (t) => {
    const { cwd, grandchild } = workplace();
    const { reaches } = await start(t, "slow", (run) => void run.command(STUBBORN, { cwd }), { runTimeout: "3s" });
    const pid = await grandchild();
    await reaches("failed");
    assert.ok(!alive(pid) && existsSync(`${cwd}/term`));
  });

  test("is gone after a shutdown", async (t) => {
    const { cwd, grandchild } = workplace();
    const { served, stop } = await start(t, "stopped", (run) => run.command(STUBBORN, { cwd }));
    const pid = await grandchild();
    stop.abort();
    await served;
    assert.ok(!alive(pid) && existsSync(`${cwd}/term`));
  });

  test("dies with its agent", async () => {
    const { cwd, grandchild } = workplace();
    const testing = JSON.stringify(join(__dirname, "../src/integrations/testing/index.js"));
    const script = `require(${testing}).runHandler((run) => run.command(${JSON.stringify(STUBBORN)}))`;
    const agent = spawn(process.execPath, ["-e", script], { cwd, stdio: "ignore" });
    tieToThisProcess(agent);
    const pid = await grandchild();
    agent.kill("SIGKILL");
    await eventually(() => !alive(pid));
  });
});
