import assert from "node:assert/strict";
import { test } from "node:test";
import { create } from "@bufbuild/protobuf";
import { RunSchema } from "../src/base/generated/tenure/v1/job_pb.js";
import { takeBaton, WaitingRuns } from "../src/session/connection/waiting-runs.js";

const run = (runId: string, attempt = 1) => create(RunSchema, { runId, attempt, token: 7n });

test("a run starts or is handed back, never both", () => {
  const runs = new WaitingRuns();
  const started = runs.add(run("started"));
  const waiting = runs.add(run("waiting"));
  assert.ok(started && waiting && takeBaton(started));
  runs.remember(run("attached"));
  for (const each of [run("started"), run("attached"), run("sixth", 6)]) runs.add(each);
  assert.deepEqual(runs.takeAll(), [{ runId: "waiting", token: 7n }]);
  assert.equal(takeBaton(waiting), false);
  assert.deepEqual(runs.takeAll(), []);
});
