/** Slow attaches, slow name lookups and large requests, against a sidecar whose every answer the test writes. */

import assert from "node:assert/strict";
import dns from "node:dns";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { create, fromBinary, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { anyPack } from "@bufbuild/protobuf/wkt";
import { Metadata, ServerCredentials, type ServerDuplexStream, status } from "@grpc/grpc-js";
import { ErrorDetailSchema, RichStatusSchema } from "../src/base/generated/tenure/v1/error_pb.js";
import { LeaseService } from "../src/base/generated/tenure/v1/lease_pb.js";
import {
  type ConnectRequest,
  ConnectRequestSchema,
  ConnectResponseSchema,
  DisconnectRule,
} from "../src/base/generated/tenure/v1/session_pb.js";
import { connect } from "./support/connections.js";
import { createServer } from "./support/scripted-server.js";
import { eventually } from "./support/sidecar.js";

type Response = MessageInitShape<typeof ConnectResponseSchema>;
type Call = ServerDuplexStream<ConnectRequest, Response>;

const GRACE_MS = 100_000;

async function listen(t: TestContext) {
  const directory = mkdtempSync(`${tmpdir()}/tn-`);
  const address = `unix:${directory}/s`;
  const streams: { call: Call; received: ConnectRequest[] }[] = [];
  const server = createServer();
  const accept = (call: Call) => {
    const received: ConnectRequest[] = [];
    call.on("data", (request) => received.push(request)).once("data", () => streams.push({ call, received }));
  };
  const encode = (response: Response) =>
    Buffer.from(toBinary(ConnectResponseSchema, create(ConnectResponseSchema, response)));
  const decode = (bytes: Buffer) => fromBinary(ConnectRequestSchema, bytes);
  server.register("/tenure.v1.SessionService/Connect", accept, encode, decode, "bidi");
  const bind = (at: string) => promisify(server.bindAsync.bind(server))(at, ServerCredentials.createInsecure());
  await bind(address);
  t.after(() => {
    server.forceShutdown();
    rmSync(directory, { recursive: true, force: true });
  });
  return {
    address,
    server,
    streams,
    port: await bind("127.0.0.1:0"),
    stream: (n: number) => eventually(() => streams[n]),
  };
}

async function open(t: TestContext) {
  const near = await listen(t);
  const far = await listen(t);
  const opening = connect(t, `${near.address},${far.address}`, { ttl: "10m" }).connection.session();
  const first = await near.stream(0);
  const row = { sessionId: "s", ttlMs: 600_000n, disconnectGraceMs: BigInt(GRACE_MS) };
  first.call.write({ attached: { session: row, disconnectRule: DisconnectRule.GRACE } });
  const session = await opening;
  const startReplacement = () => {
    first.call.write({ pushes: [{ kind: { case: "draining", value: {} } }] });
    return far.stream(0);
  };
  return { near, far, first, session, startReplacement, isCut: () => session.remainingMs() <= GRACE_MS };
}

function end(call: Call, code: status, reason = ""): void {
  const metadata = new Metadata();
  const details = [anyPack(ErrorDetailSchema, create(ErrorDetailSchema, { reason }))];
  const rich = toBinary(RichStatusSchema, create(RichStatusSchema, { code, details }));
  if (reason) metadata.set("grpc-status-details-bin", Buffer.from(rich));
  call.emit("error", { code, metadata });
}

test("an unanswered attach starts no grace period", async (t) => {
  const { far, session, startReplacement, isCut } = await open(t);
  const unused = await startReplacement();
  session.call("getLease", { name: "a" }).catch(() => {});
  end(unused.call, status.UNAVAILABLE);
  await far.stream(1);
  assert.deepEqual([isCut(), unused.received.length], [false, 1]);
});

test("a takeover by the client's own attach starts no grace period", async (t) => {
  const { near, first, startReplacement, isCut } = await open(t);
  const unused = await startReplacement();
  end(first.call, status.ABORTED, "SESSION_TAKEN_OVER");
  end(unused.call, status.UNAVAILABLE, "NO_LEADER");
  await near.stream(1);
  assert.ok(!isCut());
});

test("the end of a used stream starts the grace period during a slow attach", async (t) => {
  const { first, startReplacement, isCut } = await open(t);
  await startReplacement();
  end(first.call, status.UNAVAILABLE);
  await eventually(isCut);
});

test("a sidecar's exit is noticed during a slow attach elsewhere", async (t) => {
  const { near, far, startReplacement, isCut } = await open(t);
  await startReplacement();
  near.server.forceShutdown();
  await far.stream(1);
  assert.ok(!isCut());
});

for (const rule of ["GRACE", "TTL"] as const)
  test(`a stalled socket with the rule ${rule} is dialed ${rule === "GRACE" ? "once" : "again"}`, async (t) => {
    const near = await listen(t);
    const opening = connect(t, near.address, { ttl: "1s" }).connection.session();
    const first = await near.stream(0);
    // The granted TTL outlasts the test, while the requested one makes the keepalives frequent.
    const row = { sessionId: "s", ttlMs: 600_000n, disconnectGraceMs: BigInt(GRACE_MS) };
    const attached = { session: row, disconnectRule: DisconnectRule[rule] };
    first.call.write({ attached });
    await opening;
    end((await near.stream(1)).call, status.UNAVAILABLE, "NO_LEADER");
    if (rule === "TTL") return void (await near.stream(2));
    const sent = first.received.length;
    await eventually(() => first.received.length >= sent + 8);
    assert.equal(near.streams.length, 2);
  });

test("large requests take turns, and keepalives pass between them", async (t) => {
  const { first, session } = await open(t);
  for (const key of "abc") session.call("saveStep", { key, result: new Uint8Array(800_000) }).catch(() => {});
  const sent = () => first.received.flatMap(({ operations }) => operations.map(({ id }) => id));
  await eventually(() => sent().length && first.received.at(-1)?.keepAlive);
  assert.deepEqual(sent(), [1n]);
  first.call.write({ results: [{ id: 1n, outcome: { case: "saveStep", value: {} } }] });
  await eventually(() => sent().includes(2n));
});

test("the end of a session leaves only sent calls in doubt", async (t) => {
  const { first, session } = await open(t);
  const save = (key: string) => session.call("saveStep", { key, result: new Uint8Array(800_000) }).catch((e) => e.name);
  const calls = [save("sent"), save("waiting")];
  // Calls time out in the session's thread, so it then has the earlier ones too.
  await assert.rejects(session.call("getLease", { name: "a" }, { timeoutMs: 1 }));
  await eventually(() => first.received.some(({ operations }) => operations.length));
  first.call.write({ pushes: [{ kind: { case: "sessionLost", value: {} } }] });
  assert.deepEqual(await Promise.all(calls), ["Indefinite", "SessionLost"]);
});

test("a hung lookup blocks no other address, and a slow one still connects", async (t) => {
  const { port } = await listen(t);
  const { lookup } = dns;
  const asked = new Map<string, () => void>();
  t.mock.method(dns, "lookup", (host: string, options: dns.LookupAllOptions, done: () => void) => {
    asked.set(host, () => lookup("127.0.0.1", options, done));
  });
  const address = ["hung", "slow", "last"].map((name) => `${name}.test:${port}`).join();
  const { connection } = connect(t, address, { tls: false, timeout: "14s" });
  const rejected = assert.rejects(connection.unary(LeaseService.method.getLease, { name: "a" }), /lacks this call/);
  await eventually(() => asked.has("last.test"));
  asked.get("slow.test")?.();
  await rejected;
});
