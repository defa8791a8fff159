/** After a try with an unknown outcome, only a final error may be reported as not applied. */

import assert from "node:assert/strict";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { resolve } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { anyPack } from "@bufbuild/protobuf/wkt";
import { Metadata, ServerCredentials, type sendUnaryData, status } from "@grpc/grpc-js";
import { now } from "../src/base/clock.js";
import { ErrorDetailSchema, Outcome, RichStatusSchema } from "../src/base/generated/tenure/v1/error_pb.js";
import { JobService, TriggerJobRequestSchema } from "../src/base/generated/tenure/v1/job_pb.js";
import { OperationResultSchema, OperationSchema } from "../src/base/generated/tenure/v1/session_pb.js";
import { Indefinite } from "../src/index.js";
import { Operations } from "../src/session/connection/operations.js";
import { connect } from "./support/connections.js";
import { createServer } from "./support/scripted-server.js";

const PAGE = readFileSync(resolve(__dirname, "../../../../docs/reference/errors.md"), "utf8");
const ERRORS = [...PAGE.matchAll(/^\* `([A-Z_]+)` \(([A-Z_]+)(, \*\*not final\*\*)?(?:, \d+ ms)?\)/gm)].map(
  ([, reason, code, mark]) => ({
    code: status[code as keyof typeof status],
    // No call has the time for this delay, so each ends with this error.
    detail: create(ErrorDetailSchema, { reason, outcome: Outcome.DEFINITE, retryDelayMs: 3_600_000n }),
    isFinal: !mark,
  }),
);
assert.deepEqual(new Set(ERRORS.map(({ isFinal }) => isFinal)), new Set([true, false]));

test("a unary call keeps its id and its doubt", async (t) => {
  const directory = mkdtempSync(`${tmpdir()}/tn-`);
  const server = createServer();
  t.after(() => {
    server.forceShutdown();
    rmSync(directory, { recursive: true, force: true });
  });
  const script: object[] = [];
  const ids = new Set<string>();
  const answer = ({ request }: { request: Buffer }, done: sendUnaryData<Buffer>) => {
    ids.add(fromBinary(TriggerJobRequestSchema, request).requestId);
    done(script.shift() ?? null);
  };
  const raw = (bytes: Buffer) => bytes;
  server.register("/tenure.v1.JobService/TriggerJob", answer, raw, raw, "unary");
  await promisify(server.bindAsync.bind(server))(`unix:${directory}/s`, ServerCredentials.createInsecure());
  const { connection } = connect(t, `unix:${directory}/s`);

  for (const { code, detail, isFinal } of ERRORS) {
    const metadata = new Metadata();
    const rich = create(RichStatusSchema, { details: [anyPack(ErrorDetailSchema, detail)] });
    metadata.set("grpc-status-details-bin", Buffer.from(toBinary(RichStatusSchema, rich)));
    script.push({ code: status.UNKNOWN }, { code, metadata });
    ids.clear();
    const error = await connection.unary(JobService.method.triggerJob, { name: "a" }).catch((error) => error);
    assert.deepEqual([error instanceof Indefinite, ids.size, script], [!isFinal, 1, []], detail.reason);
  }
});

test("a resent operation keeps its doubt", () => {
  const operation = toBinary(OperationSchema, create(OperationSchema, { body: { case: "triggerJob", value: {} } }));
  // A lost session ends all its calls on the main thread.
  for (const { code, detail, isFinal } of ERRORS.filter((each) => each.detail.reason !== "SESSION_NOT_FOUND")) {
    const kinds: string[] = [];
    const operations = new Operations(
      (message) => message.type === "failure" && kinds.push(message.failure.kind),
      () => {},
    );
    operations.submit({ type: "call", call: 1, operation, timeoutMs: 60_000, expiresAt: now() + 60_000 });
    operations.nextMessage();
    operations.resend();
    operations.nextMessage();
    operations.receive(create(OperationResultSchema, { id: 1n, outcome: { case: "error", value: { code, detail } } }));
    assert.deepEqual(
      kinds.map((kind) => kind === "Indefinite"),
      [!isFinal],
      detail.reason,
    );
  }
});
