import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { after, before, describe, type TestContext, test } from "node:test";
import { OverviewService } from "../src/base/generated/tenure/v1/overview_pb.js";
import { Agent, type JobOptions, type Occurrence, type ServeOptions } from "../src/index.js";
import { connect, PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar, tieToThisProcess } from "./support/sidecar.js";

let sidecar: Sidecar;
let client: Agent;

before(async () => {
  sidecar = await startSidecar();
  client = new Agent("test", { address: sidecar.address, ...PATIENT });
});
after(async () => {
  await client.close();
  await sidecar.stop();
});

async function startReplica(t: TestContext, job: string, options: ServeOptions = {}) {
  const program = [join(__dirname, "support/replica.js"), sidecar.address, job, JSON.stringify(options)];
  const child = spawn(process.execPath, program, { stdio: ["pipe", "pipe", "inherit"] });
  tieToThisProcess(child);
  const closed = once(child, "close");
  t.after(() => child.kill("SIGKILL") && closed);
  const replica = {
    child,
    closed,
    output: "",
    says: (text: string) => eventually(() => replica.output.includes(text)),
  };
  child.stdout.on("data", (data) => {
    replica.output += data;
  });
  await replica.says("serving");
  return replica;
}

async function trigger(job: string, payload: string, options: JobOptions = {}): Promise<void> {
  const definition = { owner: "team-a", runbookUrl: "https://wiki.example/job", retryInitial: "100ms" };
  await client.applyJob(job, { ...definition, ...options });
  await client.triggerJob(job, { payload });
}

function reaches(job: string, condition: (occurrence: Occurrence) => boolean): Promise<Occurrence> {
  return eventually(async () => {
    for await (const occurrence of client.occurrences(job)) if (condition(occurrence)) return occurrence;
    return undefined;
  });
}

const succeeds = (job: string) => reaches(job, ({ state }) => state === "succeeded");
const tokenIn = (output: string) => BigInt(/with token (\d+)/.exec(output)?.[1] ?? "");

describe("replicas", { concurrency: true }, () => {
  test("after kill -9, the other replica continues after the last step, with a larger token", async (t) => {
    const [one, two] = await Promise.all([startReplica(t, "crash"), startReplica(t, "crash")]);
    await trigger("crash", "ignore");
    const first = await eventually(() => [one, two].find((each) => each.output.includes("saved")));
    const second = first === one ? two : one;
    first.child.kill("SIGKILL");
    assert.equal((await succeeds("crash")).attempt, 2);
    await second.says("saved");
    assert.doesNotMatch(second.output, /drafted/);
    assert.ok(tokenIn(second.output) > tokenIn(first.output));
  });

  test("after SIGTERM, a handler finishes, and the process exits by itself", async (t) => {
    const replica = await startReplica(t, "term-*");
    await trigger("term-a", "finish");
    await replica.says("saved");
    replica.child.kill("SIGTERM");
    await replica.says("stopping");
    replica.child.stdin.write("go\n");
    assert.deepEqual(await replica.closed, [0, null]);
    assert.equal((await succeeds("term-a")).attempt, 1);
    assert.match(replica.output, /returned\n(accepts a second stop\n)?$/);
  });

  test("a second signal aborts the handler, and its attempt does not count", async (t) => {
    const first = await startReplica(t, "twice");
    await trigger("twice", "obey", { attemptsMax: 1 });
    await first.says("saved");
    first.child.kill("SIGINT");
    await first.says("accepts a second stop");
    first.child.kill("SIGINT");
    assert.deepEqual(await first.closed, [0, null]);
    await startReplica(t, "twice");
    assert.equal((await succeeds("twice")).attempt, 2);
  });

  test("a handler that outlasts the shutdown ends the process, unless forceExit is off", async (t) => {
    const stop = async (job: string, forceExit: boolean) => {
      const replica = await startReplica(t, job, { finishTimeout: 0, forceExit });
      await trigger(job, "ignore");
      await replica.says("saved");
      replica.child.kill("SIGTERM");
      await replica.says("returned");
      return replica;
    };
    const [forced, kept] = await Promise.all([stop("forced", true), stop("kept", false)]);
    assert.deepEqual(await forced.closed, [143, null]);
    assert.match(forced.output, /has not stopped[\s\S]*exiting now/);
    await kept.says("accepts a second stop");
    kept.child.kill("SIGTERM");
    assert.deepEqual(await kept.closed, [null, "SIGTERM"]);
  });

  test("a blocked loop keeps its run beyond the TTL, and does not start a run that has ended meanwhile", async (t) => {
    const replica = await startReplica(t, "block-*");
    await trigger("block-a", "block");
    await replica.says("blocking");
    await trigger("block-b", "none", { runTimeout: "1s", interruptGrace: "1s", delivery: "at_most_once" });
    await reaches("block-b", ({ ended, held }) => ended !== undefined || held);
    // A blocked loop is reported once it has lasted a TTL.
    const { connection } = connect(t, sidecar.operatorAddress);
    await eventually(async () => {
      const { sickReplicas } = await connection.unary(OverviewService.method.getOverview, {});
      return sickReplicas.some((each) => each.replica?.pid === replica.child.pid);
    });
    replica.child.stdin.write("g");
    assert.equal((await succeeds("block-a")).attempt, 1);
    // The news of the loss can arrive after the replica has begun to return the run.
    await eventually(() => /"block-b" (was not started|is handed back \("not started)/.test(replica.output));
    assert.doesNotMatch(replica.output, /started block-b/);
  });
});
