/** The calls of `idempotent` functions, as in chaos/handlers/refunds.py, and their records. */

import { AsyncLocalStorage } from "node:async_hooks";
import { idempotent } from "../../src/api/idempotent.js";
import { BeginOutcome, RecordState } from "../../src/base/generated/tenure/v1/dedup_pb.js";
import { RecordMismatch, RecordUnknown } from "../../src/index.js";
import type { Connection } from "../../src/session/connection/types.js";
import { buildArgument, buildCustomer } from "./inputs.js";
import type { Process, RefundRecord } from "./services.js";
import { isTrue, REFUND_PREFIX, type Refund } from "./trees.js";

const silent = { info() {}, warn() {}, error() {} };
/** A captured variable would be an input. */
const behaviour = new AsyncLocalStorage<() => string>();

function perform(this: unknown, _amount?: unknown) {
  return behaviour.getStore()?.();
}

const capture = (customer: object) => () => customer && behaviour.getStore()?.();

/** Makes the call, and notes its outcome. Its result is the amount that the function has refunded. */
export async function refund(process: Process, connection: Connection, node: Refund): Promise<void> {
  const amount = isTrue(node, process.attempt) ? 2 : 1;
  const call = { function: "refund", site: String(node.label), value: String(amount) };
  const body = () => {
    process.note("refunded", call);
    return call.value;
  };
  const customer = buildCustomer(node, amount);
  const work: typeof perform = node.carrier === "closure" ? capture(customer) : perform;
  const once = idempotent<[unknown?], string | undefined>(
    connection,
    silent,
    work,
    { key: () => REFUND_PREFIX + call.site },
    "shop",
  );
  const start = () => {
    if (node.carrier === "self") return once.call(customer);
    return node.carrier === "closure" ? once() : once(buildArgument(amount, node.shape));
  };
  const answer = await behaviour.run(body, start).catch((error: unknown) => {
    if (error instanceof RecordMismatch) return "mismatch";
    if (error instanceof RecordUnknown) return "unknown";
    throw error;
  });
  process.note("requested", { ...call, answer });
}

/** Answers an operation on the key of a refund. The double has only the records of effects, which lack fingerprints. */
export function answerRefund(records: Map<string, RefundRecord>, name: string, request: RefundRecord): object {
  const { key, fingerprint, result } = request;
  const known = records.get(key);
  if (!known) {
    records.set(key, { key, fingerprint });
    return { outcome: BeginOutcome.NEW, record: { attempt: 1 } };
  }
  if (name === "completeRecord") known.result = result;
  if (name === "beginRecord" && !Buffer.from(known.fingerprint).equals(fingerprint)) {
    throw new RecordMismatch("the key has another fingerprint");
  }
  // A record without a result is from a killed attempt.
  const state = known.result ? "COMPLETED" : "UNKNOWN";
  return { outcome: BeginOutcome[state], record: { ...known, attempt: 1, state: RecordState[state], error: "" } };
}
