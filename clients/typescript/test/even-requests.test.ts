/** Parallel callers pass a shared limit evenly. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { LimitService } from "../src/base/generated/tenure/v1/limit_pb.js";
import { Agent } from "../src/index.js";
import { connect, PATIENT } from "./support/connections.js";
import { startSidecar } from "./support/sidecar.js";

test("no grant of a limit comes ahead of its rate", async (t) => {
  const sidecar = await startSidecar();
  const agent = new Agent("caller", { address: sidecar.operatorAddress, ...PATIENT });
  t.after(() => agent.close().then(sidecar.stop));
  const limit = { name: "api", bounds: { requestsPerMinute: 600n }, actor: "ann", reason: "test" };
  await connect(t, sidecar.operatorAddress).connection.unary(LimitService.method.setLimit, limit);

  const start = performance.now();
  const grantsMs: number[] = [];
  const call = () => agent.limit("api").then(() => grantsMs.push(performance.now() - start));
  await Promise.all(Array.from({ length: 20 }, call));
  // A slow machine can only delay grants, so it cannot fail this.
  const early = grantsMs.filter((ms, earlier) => earlier > ms / 100 + 3);
  assert.deepEqual(early, []);
});
