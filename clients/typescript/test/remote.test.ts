import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { JobService } from "../src/base/generated/tenure/v1/job_pb.js";
import { SessionService } from "../src/base/generated/tenure/v1/session_pb.js";
import { connect } from "./support/connections.js";
import { eventually, freePort, type Sidecar, startSidecar, TENURE } from "./support/sidecar.js";

const certs = mkdtempSync(join(tmpdir(), "tenure-"));
const tls = { ca: join(certs, "ca.pem"), cert: join(certs, "billing.pem"), key: join(certs, "billing.key") };
let voter: Sidecar;
let address: string;

before(async () => {
  execFileSync(TENURE, ["certs", "n1=127.0.0.1", "--cluster", "tests", "--agent", "billing", "--out", certs]);
  address = `127.0.0.1:${await freePort()}`;
  const server = { grpc_tls_cert: join(certs, "n1.pem"), grpc_tls_key: join(certs, "n1.key") };
  voter = await startSidecar({ grpc_listen: address, grpc_tls_client_ca: tls.ca, ...server });
});
after(async () => {
  await voter.stop();
  rmSync(certs, { recursive: true });
});

test("mutual TLS works with files, with PEM data and from the environment", async (t) => {
  const data = { ca: readFileSync(tls.ca), cert: readFileSync(tls.cert, "utf8"), key: readFileSync(tls.key) };
  const variables = { TENURE_TLS_CA: tls.ca, TENURE_TLS_CERT: tls.cert, TENURE_TLS_KEY: tls.key };
  Object.assign(process.env, variables);
  const clients = [connect(t, address), connect(t, address, { tls }), connect(t, address, { tls: data })];
  for (const name of Object.keys(variables)) delete process.env[name];
  for (const { connection } of clients) {
    assert.ok((await connection.session()).id);
    assert.deepEqual((await connection.unary(JobService.method.listJobs, {})).jobs, []);
  }
});

test("a handshake fails without a certificate, an authority or TLS", async (t) => {
  for (const given of [{ ca: tls.ca }, { cert: tls.cert, key: tls.key }, false as const]) {
    const { connection } = connect(t, address, { tls: given });
    // On a busy machine, a short call can time out before its first handshake has failed.
    let timeoutMs = 25;
    await eventually(() => {
      timeoutMs *= 2;
      return connection.unary(JobService.method.listJobs, {}, { timeoutMs }).then(
        () => assert.fail("the sidecar accepted the client"),
        (error) => /^Unavailable: .*the handshake failed/.test(String(error)),
      );
    });
  }
});

test("a token counts in place of the socket's role", async (t) => {
  const created = await voter.cli("auth", "token", "create", "a", "--role", "viewer", "--reason", "tests", "--json");
  const token: string = JSON.parse(created).secret;
  const { connection } = connect(t, voter.address, { token });
  assert.deepEqual((await connection.unary(JobService.method.listJobs, {})).jobs, []);
  await assert.rejects(connection.session(), { name: "PermissionDenied" });
  const unknown = connect(t, voter.address, { token: token.slice(0, -4) }).connection;
  await assert.rejects(unknown.unary(JobService.method.listJobs, {}), { name: "PermissionDenied" });
});

test("a session moves on from a relay that hangs or drains", async (t) => {
  const credentials = { join_tls_ca: tls.ca, join_tls_cert: tls.cert, join_tls_key: tls.key };
  const relay = await startSidecar({ node_id: "relay", join: address, ...credentials });
  t.after(() => relay.stop());
  for (const [signal, ttl] of [
    ["SIGSTOP", 12_000],
    ["SIGTERM", 300_000],
  ] as const) {
    const name = signal;
    // The relay must be ready, or the session would start at the second address.
    await (await connect(t, relay.address).connection.session()).close();
    const { connection } = connect(t, `${relay.address},${address}`, { tls, ttl });
    const session = await connection.session();
    const { token } = await session.call("acquireLease", { name });
    let moved = false;
    session.subscribe((event) => {
      moved ||= event.case === "attached" && event.value.resumed;
    });
    relay.signal(signal);
    await eventually(() => moved || session.signal.throwIfAborted());
    assert.equal((await session.call("acquireLease", { name })).token, token);
    const state = await connection.unary(SessionService.method.getSession, { sessionId: session.id });
    assert.equal(state.session?.nodeId, "n1");
    relay.signal("SIGCONT");
  }
});
