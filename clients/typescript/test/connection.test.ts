import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after, before, type TestContext, test } from "node:test";
import { promisify } from "node:util";
import type { Worker } from "node:worker_threads";
import { Agent } from "../src/api/agent.js";
import { BeginOutcome } from "../src/base/generated/tenure/v1/dedup_pb.js";
import { JobService } from "../src/base/generated/tenure/v1/job_pb.js";
import { LeaseService } from "../src/base/generated/tenure/v1/lease_pb.js";
import type { ConnectionOptions } from "../src/session/connection/options.js";
import type { Connection, Session } from "../src/session/connection/types.js";
import { connect } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar, tieToThisProcess } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

async function open(t: TestContext, options: ConnectionOptions = {}) {
  const { connection, lines } = connect(t, sidecar.address, options);
  return { connection, lines, session: await connection.session() };
}

async function holders(connection: Connection, name: string): Promise<string[]> {
  const { lease } = await connection.unary(LeaseService.method.getLease, { name });
  return lease?.holders.map((holder) => holder.sessionId) ?? [];
}

/** Returns the arguments for a Node process that runs `body` with an open session. */
function program(body: string, options: ConnectionOptions): string[] {
  const path = JSON.stringify(join(__dirname, "../src/session/connection/connection.js"));
  const all = JSON.stringify({ address: sidecar.address, timeout: "60s", ...options });
  const start = `import { createConnection } from ${path};
    const connection = createConnection("child", ${all}, { info() {}, warn() {}, error() {} });
    const session = await connection.session();`;
  return ["--input-type=module", "-e", start + body];
}

async function outputOf(body: string): Promise<string> {
  const ran = await promisify(execFile)(process.execPath, program(body, { ttl: "10m" }), { timeout: 60_000 });
  return (ran.stdout + ran.stderr).trim();
}

function startChild(t: TestContext, body: string, options: ConnectionOptions) {
  const args = program(`${body}; process.stdin.resume();`, options);
  const child = spawn(process.execPath, args, { stdio: ["pipe", "pipe", "inherit"] });
  tieToThisProcess(child);
  t.after(() => void child.kill("SIGKILL"));
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]();
  return { child, nextLine: async () => (await lines.next()).value };
}

test("a loop that is blocked for longer than the TTL keeps its session", async (t) => {
  const { connection, session } = await open(t, { ttl: 6_000 });
  await session.call("acquireLease", { name: "blocked" });
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 6_600);
  if (session.remainingMs() <= 0) throw session.signal.reason;
  assert.deepEqual(await holders(connection, "blocked"), [session.id]);
});

test("a session and a call in progress survive a restart of the sidecar", async (t) => {
  const name = "restart";
  const [{ connection, session, lines }, other] = await Promise.all([open(t), open(t)]);
  const { token } = await other.session.call("acquireLease", { name });
  const waiting = session.call("acquireLease", { name, waitMs: 120_000n }, { timeoutMs: 130_000 });
  waiting.catch(() => {}); // It is awaited below, unless an earlier call fails.
  await eventually(async () => (await session.call("getLease", { name })).lease?.waiters.length);
  await sidecar.kill();
  await eventually(
    () => lines.some((line) => line.includes("no sidecar answers")) || session.signal.throwIfAborted(),
  ).finally(sidecar.restart);
  await other.session.call("releaseLease", { name, token });
  assert.ok((await waiting).token > token);
  assert.deepEqual(await holders(connection, name), [session.id]);
});

test("a dead first address is skipped", async (t) => {
  const address = [`unix:${sidecar.directory}/none.sock`, sidecar.address];
  assert.deepEqual(await holders(connect(t, "", { address }).connection, "nobody"), []);
  assert.ok((await open(t, { address })).session.id);
});

test("a missing sidecar is explained", async (t) => {
  const { connection } = connect(t, `unix:${sidecar.directory}/none.sock`);
  const calls = [
    () => connection.unary(JobService.method.deleteJob, { name: "a" }, { timeoutMs: 100 }),
    () => connection.session({ timeoutMs: 100 }),
  ];
  for (const call of calls) {
    await eventually(async () =>
      /^Unavailable: .*no such socket; start a sidecar/.test(`${await call().catch(String)}`),
    );
  }
});

test("rejections keep their class, reason and facts", async (t) => {
  const [{ connection, session }, other] = await Promise.all([open(t), open(t)]);
  await other.session.call("acquireLease", { name: "taken" });
  const held = await session.call("acquireLease", { name: "taken" }).catch((error) => error);
  assert.deepEqual([held.name, held.reason, held.facts.holder], ["LeaseHeld", "LEASE_HELD", other.session.id]);
  const missing = connection.unary(JobService.method.getJob, { name: "none" });
  await assert.rejects(missing, { name: "NotFound", reason: "JOB_NOT_FOUND" });
  await assert.rejects(session.call("acquireLease", { name: "a", capacity: 0.5 }), { name: "InvalidArgument" });
  await assert.rejects(open(t, { tenant: "stranger" }), { name: /^(PermissionDenied|NotFound)$/ });
});

test("large messages pass, and oversized ones leave the session alone", async (t) => {
  const { session } = await open(t);
  const result = new Uint8Array(3_000_000).fill(7);
  const { record } = await session.call("beginRecord", { key: "large" });
  const complete = (size: number) =>
    session.call("completeRecord", { key: "large", attempt: record?.attempt, result: result.subarray(0, size) });
  await assert.rejects(complete(3_000_000), { name: "InvalidArgument", reason: "FIELD_TOO_LARGE" });
  await complete(900_000);
  assert.equal((await session.call("getRecord", { key: "large" })).record?.result.length, 900_000);
});

test("more calls than a stream admits at once are all answered", async (t) => {
  const { session } = await open(t);
  const answers = await Promise.all(Array.from({ length: 1_200 }, () => session.call("getLease", { name: "many" })));
  assert.ok(answers.every((answer) => !answer.lease?.holders.length));
});

test("an aborted acquire leaves the queue, and an aborted begin frees its key", async (t) => {
  const [{ session }, other] = await Promise.all([open(t), open(t)]);
  await other.session.call("acquireLease", { name: "aborted" });
  const { record } = await other.session.call("beginRecord", { key: "aborted" });
  const stop = new AbortController();
  const calls = Promise.allSettled([
    session.call("beginRecord", { key: "aborted", waitMs: 50_000n }, { signal: stop.signal }),
    session.call("acquireLease", { name: "aborted", waitMs: 50_000n }, { signal: stop.signal }),
  ]);
  const waiters = async (of: Session) => (await of.call("getLease", { name: "aborted" })).lease?.waiters.length;
  await eventually(() => waiters(session));
  stop.abort("enough");
  assert.deepEqual(await calls, Array(2).fill({ status: "rejected", reason: "enough" }));
  await eventually(async () => !(await waiters(session)));
  await other.session.call("failRecord", { key: "aborted", attempt: record?.attempt, retryable: true });
  await eventually(async () => (await session.call("getRecord", { key: "aborted" })).record?.attempt === 2);
  const again = await other.session.call("beginRecord", { key: "aborted", waitMs: 50_000n });
  assert.equal(again.outcome, BeginOutcome.NEW);
});

test("the death of the thread ends the session, and the next one works", async (t) => {
  const started = once(process, "worker");
  const { connection, session } = await open(t, { ttl: "10m" });
  await session.call("acquireLease", { name: "crash" });
  await ((await started)[0] as Worker).terminate();
  assert.deepEqual([session.signal.reason.name, session.signal.reason.reason], ["SessionLost", "CLIENT_FAILED"]);
  const next = await connection.session();
  await next.call("acquireLease", { name: "crash", waitMs: 50_000n });
  assert.deepEqual(await holders(connection, "crash"), [next.id]);
});

test("a stopped process knows at once that its session is over", async (t) => {
  const body = `await session.call("acquireLease", { name: "stopped" });
    process.on("SIGCONT", () => console.log(session.remainingMs(), session.signal.reason?.name));
    console.log("holding")`;
  const { child, nextLine } = startChild(t, body, { ttl: "6s" });
  assert.equal(await nextLine(), "holding");
  child.kill("SIGSTOP");
  await (await open(t)).session.call("acquireLease", { name: "stopped", waitMs: 50_000n });
  child.kill("SIGCONT");
  assert.equal(await nextLine(), "0 SessionLost");
});

test("a killed process loses its lease after the grace period, not the TTL", async (t) => {
  const body = `await session.call("acquireLease", { name: "killed" }); console.log(session.id)`;
  const { child, nextLine } = startChild(t, body, { ttl: "1h" });
  const [id, { connection, session }] = await Promise.all([nextLine(), open(t)]);
  assert.deepEqual(await holders(connection, "killed"), [id]);
  child.kill("SIGKILL");
  await session.call("acquireLease", { name: "killed", waitMs: 50_000n });
});

test("the time in which the machine was suspended counts", { skip: process.platform !== "linux" }, async () => {
  const body = `const os = (await import("node:os")).default;
    const [uptime, wall] = [os.uptime, Date.now];
    Date.now = () => wall() + 3_600_000;
    console.log(session.remainingMs() > 0);
    os.uptime = () => uptime() + 3_600;
    Date.now = () => wall() + 7_200_000;
    console.log(session.remainingMs(), session.signal.reason.name);`;
  assert.equal(await outputOf(body), "true\n0 SessionLost");
});

test("a process exits when no call is pending, and close releases its leases", async (t) => {
  const acquire = `await session.call("acquireLease", { name: "exit" }); console.log("held");`;
  const closed = `${acquire} await connection.close(); await connection.session().catch((e) => console.log(e.name));`;
  assert.equal(await outputOf(closed), "held\nAgentClosed");
  assert.deepEqual(await holders(connect(t, sidecar.address).connection, "exit"), []);
  assert.equal(await outputOf(acquire), "held");
});

test("bad options are named", () => {
  const cases: [object, RegExp][] = [
    [{ adress: "a:1" }, /no option "adress"/],
    [{ address: "relative.sock" }, /unix:\/absolute/],
    [{ address: [] }, /address is empty/],
    [{ address: "sidecar.invalid:7071" }, /not on this machine/],
    [{ address: "sidecar.invalid:7071", tls: false, token: "t" }, /token is never sent/],
    [{ ttl: 15 }, /from 500 ms to 1 hour/],
    [{ timeout: "soon" }, /timeout must be/],
    [{ labels: { a: 1 } }, /labels.a must be a string/],
    [{ token: "a\nb" }, /token must be/],
    [{ tls: true }, /tls must be a plain object/],
    [{ tls: { ca: join(__dirname, "none.pem") } }, /tls.ca is neither PEM nor a readable file/],
    [{ tls: { cert: "-----BEGIN CERTIFICATE-----" } }, /both cert and key/],
  ];
  for (const [options, message] of cases) {
    assert.throws(() => new Agent("a", options), { name: "InvalidArgument", message });
  }
});
