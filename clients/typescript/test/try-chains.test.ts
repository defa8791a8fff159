/** The test double reports the same first tries as the sidecar. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { create } from "@bufbuild/protobuf";
import {
  BeginRecordRequestSchema,
  FailRecordRequestSchema,
  OwnerLossPolicy,
  RecordState,
} from "../src/base/generated/tenure/v1/dedup_pb.js";
import { RunSchema } from "../src/base/generated/tenure/v1/job_pb.js";
import { Store } from "../src/integrations/testing/store.js";

const { chains } = JSON.parse(readFileSync(resolve(__dirname, "../../../conformance/try_chains.json"), "utf8"));

for (const [title, chain] of Object.entries<string[]>(chains)) {
  test(`first try: ${title}`, () => {
    const store = new Store();
    for (const line of chain) {
      const [tried = [], first = []] = line.split(" -> ").map((side) => side.split(" "));
      const [name, inputs, ending, option] = tried;
      const [firstName, firstInputs] = first;
      const standsFor = option === "hold" ? "earlier" : "";
      const request = create(BeginRecordRequestSchema, {
        key: `${name}-pay`,
        ownerLoss: option === "once" ? OwnerLossPolicy.UNKNOWN : OwnerLossPolicy.RETRY,
        placement: { jobScope: option !== "unscoped", standsFor, arguments: inputs, inputs },
      });
      const { record } = store.begin(request, create(RunSchema, { job: "refund", idempotencyKey: name }));
      const reported = [record.firstKey, record.placement?.arguments, record.placement?.inputs];
      assert.deepEqual(reported, [firstName === name ? "" : `${firstName}-pay`, firstInputs, firstInputs], line);

      const inDoubt = ending === "settled";
      const rejected = ending === "rejected";
      store.fail(record, create(FailRecordRequestSchema, { inDoubt, retryable: !inDoubt, rejected }));
      if (inDoubt) store.resolve(record, RecordState.RETRYABLE);
    }
  });
}
