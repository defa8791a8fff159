/** Calls about one budget use the session's stream, and continue as unary calls if it fails them. */

import assert from "node:assert/strict";
import { after, before, type TestContext, test } from "node:test";
import { Indefinite, SessionLost } from "../src/base/errors.js";
import { deleteBudget, getBudget, setBudget } from "../src/jobs/client/budgets.js";
import type { ThreadSession } from "../src/session/connection/session.js";
import { connect } from "./support/connections.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

async function attach(t: TestContext, address = sidecar.operatorAddress) {
  const { connection } = connect(t, address);
  const session = (await connection.session()) as ThreadSession;
  const send = session.call.bind(session) as (...args: unknown[]) => Promise<unknown>;
  const { mock } = t.mock.method(session, "call");
  return { connection, session, send, mock, streamed: () => mock.calls.map((each) => each.arguments[0]) };
}

test("budget calls use the stream", async (t) => {
  const { connection, streamed } = await attach(t);
  await Promise.all(Array.from({ length: 200 }, (_, at) => setBudget(connection, `b${at}`, { tokens: "5/day" })));
  assert.equal((await getBudget(connection, "b199")).cap.tokens, 5);
  await deleteBudget(connection, "b199");
  for (const name of ["listBudgets", "setBudget"]) assert.equal(streamed().filter((each) => each === name).length, 201);
});

test("an agent's stream cannot change a budget", async (t) => {
  const { connection, streamed } = await attach(t, sidecar.address);
  await assert.rejects(setBudget(connection, "own", { usd: "5/day" }), { name: "PermissionDenied" });
  assert.deepEqual(streamed(), ["listBudgets", "setBudget"]);
});

test("a call needs no session", async (t) => {
  const { connection, session, mock, streamed } = await attach(t);
  mock.mockImplementation(() => Promise.reject(new SessionLost("ended")));
  await setBudget(connection, "lost", { tokens: "5/day" });
  await session.close();
  assert.equal((await getBudget(connection, "lost")).cap.tokens, 5);
  assert.deepEqual(streamed(), ["listBudgets", "setBudget"]);
});

test("an unanswered write does not overwrite a later one", async (t) => {
  const { connection, send, mock } = await attach(t);
  const other = connect(t, sidecar.operatorAddress).connection;
  mock.mockImplementation((async (...args: unknown[]) => {
    const response = await send(...args);
    if (args[0] !== "setBudget") return response;
    await setBudget(other, "raced", { tokens: "2/day" });
    throw new Indefinite("the session ended before the answer came");
  }) as never);
  await setBudget(connection, "raced", { tokens: "1/day" });
  assert.equal((await getBudget(other, "raced")).cap.tokens, 2);
});

test("a write stays unknown if the agent closes before its answer", async (t) => {
  const { connection, send, mock } = await attach(t);
  mock.mockImplementation(((...args: unknown[]) => {
    if (args[0] === "setBudget") sidecar.signal("SIGSTOP");
    const response = send(...args);
    if (args[0] === "setBudget") void connection.close({ releases: false });
    return response;
  }) as never);
  t.after(() => sidecar.signal("SIGCONT"));
  await assert.rejects(setBudget(connection, "closed", { tokens: "1/day" }), { name: "Indefinite" });
});
