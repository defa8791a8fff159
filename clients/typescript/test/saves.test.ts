/** An ending waits for the saves of its lease or run. The Python client runs the same scripts. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { describe, type TestContext, test } from "node:test";
import { create, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import * as clock from "../src/base/clock.js";
import { Outcome } from "../src/base/generated/tenure/v1/error_pb.js";
import { OperationResultSchema, OperationSchema } from "../src/base/generated/tenure/v1/session_pb.js";
import { Operations } from "../src/session/connection/operations.js";
import { PENDING_MAX } from "../src/session/connection/requests.js";
import { Elections, obey } from "./support/elections.js";

const CASES: { pairs: string[][]; scripts: Record<string, string[]> } = JSON.parse(
  readFileSync(resolve(__dirname, "../../../conformance/endings.json"), "utf8"),
);
const ERRORS: Record<string, object> = {
  reject: { code: 9, detail: { reason: "TOKEN_STALE", outcome: Outcome.DEFINITE } },
  shed: { code: 8, detail: { reason: "OVERLOADED", outcome: Outcome.DEFINITE, retryDelayMs: 100n } },
  lose: { code: 14, detail: { reason: "OUTCOME_UNKNOWN", outcome: Outcome.INDEFINITE } },
};
const FILLERS = Array.from({ length: PENDING_MAX }, (_, number) => `check ${number}`);

function play(t: TestContext, [save, ending]: string[], steps: string[]): void {
  const operations = new Operations(t.mock.fn(), () => {});
  const fields: Record<string, string | undefined> = { save, later: save, ending, other: ending };
  /** A call's index is its number, and also its request's token. */
  const calls: string[] = [];
  const ids = new Map<string, bigint>();
  const call = (name: string): void => {
    const subject = name === "other" ? "b" : "a";
    const field = OperationSchema.fields.find((each) => each.name === (fields[name] ?? "check_lease"));
    const body = { case: field?.localName, value: { name: subject, runId: subject, token: BigInt(calls.length) } };
    const message = create(OperationSchema, { body } as MessageInitShape<typeof OperationSchema>);
    const operation = toBinary(OperationSchema, message);
    operations.submit({
      type: "call",
      call: calls.length,
      operation,
      timeoutMs: 600_000,
      expiresAt: clock.now() + 600_000,
    });
    calls.push(name);
  };
  const sent = (): string[] => {
    const batch = operations.nextMessage().operations.map(({ id, body }) => {
      const name = calls[Number((body.value as { token: bigint }).token)] as string;
      ids.set(name, id);
      return name;
    });
    return batch.length ? [...batch, ...sent()] : [];
  };
  const answer = (name: string, error?: object) =>
    operations.receive(
      create(OperationResultSchema, { id: ids.get(name), outcome: error && { case: "error", value: error } }),
    );

  for (const step of steps) {
    const [verb = "", ...names] = step.split(" ");
    const [name = ""] = names;
    if (verb === "call") names.forEach(call);
    else if (verb === "sent") assert.deepEqual(sent(), names, `${save}, ${ending}: ${step}`);
    else if (verb === "empty") for (const each of FILLERS) answer(each);
    else if (verb === "reconnect") operations.resend();
    else if (verb === "abandon") operations.abandon(calls.indexOf(name));
    else if (verb === "delay") t.mock.timers.tick(5_000);
    else if (verb !== "fill") answer(name, ERRORS[verb]);
    else {
      FILLERS.forEach(call);
      sent();
    }
  }
}

for (const [title, steps] of Object.entries(CASES.scripts))
  test(title, (t) => {
    t.mock.timers.enable({ apis: ["setTimeout"] });
    for (const pair of CASES.pairs) play(t, pair, steps);
  });

describe("a checkpoint that a quota delays", () => {
  const cluster = new Elections();

  for (const how of ["release", "close"])
    test(`reaches the next term despite a ${how}`, async (t) => {
      const one = cluster.candidate(t, how, obey);
      const lease = await one.term();
      const two = cluster.candidate(t, how);
      await cluster.standby(how);
      await cluster.sidecar.cli("tenant", "share", "default", "requests=1", "--reason", "a test");
      t.after(() => cluster.sidecar.cli("tenant", "share", "default", "--reason", "a test"));
      const startedAt = clock.now();
      t.mock.method(clock, "now", () => startedAt); // On a slow machine, the close would stop waiting.
      // The first write uses up this second's quota.
      await Promise.all([
        lease.checkpoint("first"),
        lease.checkpoint("last"),
        how === "close" ? one.agent.close() : lease.release(),
      ]);
      assert.equal((await two.term()).lastCheckpoint, "last");
    });
});
