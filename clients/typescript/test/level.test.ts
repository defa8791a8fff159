/** The check of the feature level, against a scripted status. tests/typescript tries it with real releases. */

import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { type TestContext, test } from "node:test";
import { promisify } from "node:util";
import { ServerCredentials, type sendUnaryData } from "@grpc/grpc-js";
import { LeaseService } from "../src/base/generated/tenure/v1/lease_pb.js";
import type { TenureError } from "../src/index.js";
import type { CallOptions, Connection } from "../src/session/connection/types.js";
import { connect } from "./support/connections.js";
import { createServer, type Status } from "./support/scripted-server.js";
import { eventually } from "./support/sidecar.js";

const atLevel = (level: number): Status => ({ ready: true, featureLevel: { level } });

async function listen(t: TestContext, status: Status) {
  const directory = mkdtempSync(`${tmpdir()}/tn-`);
  const node = { address: `unix:${directory}/s`, status, checks: 0, calls: 0 };
  const server = createServer(() => {
    node.checks += 1;
    return node.status;
  });
  const raw = (bytes: Buffer) => bytes;
  const answer = (_: unknown, done: sendUnaryData<Buffer>) => {
    node.calls += 1;
    done(null, Buffer.alloc(0));
  };
  server.register("/tenure.v1.LeaseService/GetLease", answer, raw, raw, "unary");
  server.register("/tenure.v1.SessionService/Connect", () => node.calls++, raw, raw, "bidi");
  await promisify(server.bindAsync.bind(server))(node.address, ServerCredentials.createInsecure());
  t.after(() => {
    server.forceShutdown();
    rmSync(directory, { recursive: true, force: true });
  });
  return node;
}

type Use = (connection: Connection, options?: CallOptions) => Promise<unknown>;
const read: Use = (connection, options) => connection.unary(LeaseService.method.getLease, { name: "a" }, options);
const open: Use = (connection, options) => connection.session(options);

/** Returns the first error with this reason. On a busy machine, a short call can time out before any answer. */
function failure(use: Use, connection: Connection, reason: string): Promise<TenureError> {
  let timeoutMs = 100;
  return eventually(() => {
    timeoutMs *= 2;
    return use(connection, { timeoutMs }).then(
      () => assert.fail("the call has succeeded"),
      (error) => error.reason === reason && error,
    );
  });
}

for (const [name, use] of Object.entries({ "a unary call": read, "a session": open })) {
  test(`${name} waits for the level of a new cluster`, async (t) => {
    const node = await listen(t, atLevel(1));
    use(connect(t, node.address).connection).catch(() => {});
    await eventually(() => node.checks >= 3);
    assert.equal(node.calls, 0);
    node.status = atLevel(10);
    await eventually(() => node.calls);
  });

  test(`${name} does not call a node too old that is not ready`, async (t) => {
    const node = await listen(t, { ...atLevel(1), ready: false, notReadyReason: "restore a majority" });
    const error = await failure(use, connect(t, node.address).connection, "NO_LEADER");
    assert.match(error.message, /restore a majority$/);
    assert.equal(node.calls, 0);
  });

  test(`${name} names the low level beside unreachable addresses`, async (t) => {
    const node = await listen(t, atLevel(9));
    const { connection } = connect(t, `${node.address},${node.address}-absent`);
    const error = await failure(use, connection, "NOT_ENABLED_YET");
    assert.match(String(error), /^Unavailable: the cluster is below feature level 10, /);
  });
}

test("a channel is checked once, also at a node without a leader", async (t) => {
  const node = await listen(t, { ...atLevel(10), ready: false });
  const { connection } = connect(t, node.address);
  await Promise.all(Array.from({ length: 50 }, () => read(connection)));
  await read(connection);
  assert.deepEqual([node.checks, node.calls], [1, 51]);
});
