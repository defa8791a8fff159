/** The table of replay's decisions, which the Python client runs too. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { create, fromJson, type JsonObject } from "@bufbuild/protobuf";
import { RecordSchema } from "../src/base/generated/tenure/v1/dedup_pb.js";
import { ActionDecisionSchema, RunSchema } from "../src/base/generated/tenure/v1/job_pb.js";
import * as decisions from "../src/durable/decisions.js";
import { type EffectCall, Facts, type Lookup } from "../src/durable/facts.js";
import { type Entry, newEntry, Owed } from "../src/durable/journal/entries.js";

type Answer = decisions.Decision | string;
type CallFields = Partial<EffectCall> & {
  key: string;
  arguments?: string;
  lookup?: Lookup;
  tryNumber?: number;
  other?: string[];
};

interface Known {
  called?: string[];
  replayed?: string[];
  taken?: string[];
  settled?: string[];
  failedAgain?: string[];
  checkpointAt?: number;
  lostStepAt?: number;
  doubts?: CallFields[];
  hasRepeatedStep?: boolean;
  hold?: string;
  stopped?: string;
  deleted?: string[];
  owed?: Record<string, keyof typeof Owed>;
  leftOut?: string[];
  requests?: string[];
  replacedLoop?: string;
  handedOverBefore?: string;
  verdicts?: Record<string, string>;
  succeededToken?: number;
  restored?: boolean;
  decided?: [string, boolean][];
  journal?: Record<string, Partial<Entry>>;
  concurrent?: boolean;
  bypassed?: Record<string, string[]>;
  answers?: Facts["answers"];
}

interface Case {
  case: string;
  record?: Record<string, JsonObject>;
  facts?: Known;
  error?: { doubt?: boolean; owed?: keyof typeof Owed };
  ask: string;
  call?: CallFields;
  given?: string[];
  then: string;
  why?: string;
  inputs?: string[];
  only?: string;
}

const read = (path: string) => readFileSync(resolve(__dirname, path), "utf8");
const RULES: Record<string, Case[]> = JSON.parse(read("../../../conformance/replay.json")).rules;

function nameOf(key: string) {
  const [name = "", detail = ""] = key.split(" ");
  return { key, name, detail };
}

function buildRecord(key: string, { state = "completed", repeats, ...fields }: JsonObject, begunMs: number) {
  const placement: JsonObject = { decorated: true };
  const record: JsonObject = { ...nameOf(key), error: "held", attempt: 1, runToken: 1, begunMs, placement };
  record.endedMs = begunMs + 5;
  record.endedRevision = begunMs + 5;
  record.state = `RECORD_STATE_${String(state).toUpperCase()}`;
  if (repeats) record.ownerLoss = "OWNER_LOSS_POLICY_RETRY";
  for (const [field, value] of Object.entries(fields)) {
    if (field in RecordSchema.field) record[field] = value;
    else placement[field] = value;
  }
  return fromJson(RecordSchema, record);
}

function buildCall(fields: CallFields): EffectCall {
  const { key, keyDefinition = "", isRetry = false, arguments: digests = "" } = fields;
  const keyFor = keyDefinition ? (other: string) => `${other} ${nameOf(key).detail}` : undefined;
  return { ...nameOf(key), inside: fields.inside ?? [], keyDefinition, keyFor, digests, isRetry };
}

function buildFacts(record: Record<string, JsonObject>, known: Known): Facts {
  const records = Object.entries(record).map(([key, fields], at) => buildRecord(key, fields, 10 * (at + 1)));
  const run = create(RunSchema, {
    hasPath: records.some((each) => each.placement?.decorated),
    checkpointRevision: BigInt(known.checkpointAt ?? 0),
    succeededToken: BigInt(known.succeededToken ?? 0),
    restored: known.restored,
    decisions: known.decided?.map(([effect, approved]) => ({ effect, approved })),
  });
  const facts = new Facts(run, String, (name, definition) => Boolean(definition) && !known.deleted?.includes(name));
  facts.loadEffects(records);
  facts.loadAnswers(known.answers ?? []);
  facts.loadCovers(known.bypassed ?? {});
  const entries = Object.entries(known.journal ?? {}).map(([call, own]) => ({ ...newEntry(call, call), call, ...own }));
  facts.loadCalls(entries, { isConcurrent: known.concurrent ?? false });
  for (const [key, name] of Object.entries(known.owed ?? {})) facts.owed.set(key, Owed[name]);
  for (const key of known.leftOut ?? []) facts.leftOut.add(key);
  const requests = known.requests?.map((key) => ({ ...newEntry(key, key), call: key, answered: true }));
  facts.unreachedRequests.expect(requests ?? [], 1);
  if (known.replacedLoop) facts.replacedLoops.set(2, { agent: known.replacedLoop, other: [], inputs: undefined });
  noteAttempt(facts, known);
  return facts;
}

function noteAttempt(facts: Facts, known: Known): void {
  for (const doubt of known.doubts ?? []) facts.doubts.set(doubt.key, buildCall(doubt));
  facts.hasRepeatedStepSinceDoubt = known.hasRepeatedStep ?? false;
  facts.hold = known.hold ?? "";
  facts.whyNoEffects ||= known.stopped ?? "";
  facts.noteCheckpointLoaded();
  for (const key of known.taken ?? []) facts.taken.add(key);
  for (const key of known.settled ?? []) facts.noteSettled(key);
  for (const key of known.called ?? []) reach(facts, buildCall({ key }));
  for (const key of known.replayed ?? []) {
    facts.noteReplay(key);
    facts.noteRequestReached(key);
  }
  facts.noteFailure(known.failedAgain ?? []);
  if (known.lostStepAt) facts.noteStepLost(BigInt(known.lostStepAt));
}

function reach(facts: Facts, call: EffectCall): void {
  facts.open.set(call.key, 1);
  facts.noteCall(call);
  facts.noteRecord(call.key);
}

function askFailedCall(facts: Facts, call: EffectCall, { error, given = [] }: Case): Answer {
  const entry = { ...newEntry("", ""), failed_token: 1, doubt: error?.doubt ?? false, owed: Owed[error?.owed ?? "NO"] };
  entry.outcome = "error";
  if (decisions.isStillInDoubt(facts, entry, call.key)) return "still in doubt";
  const failed = {
    isRebuilt: !given.includes("isLost"),
    lacksParts: given.includes("lacksParts"),
    isRejection: given.includes("isRejection"),
    isRecovered: given.includes("isRecovered"),
    isInEffect: given.includes("isInEffect"),
  };
  const decision = decisions.decideFailedCall(facts, entry, failed);
  return decision.action === "replay" && decisions.isOutdated(facts, entry, failed) ? "replay and stop" : decision;
}

function askApproval(call: EffectCall, answers: Record<string, string>, isRequired: boolean): Answer {
  const verdicts = Object.entries(answers).map(([key, answer]) => {
    const actor = answer === "expired" ? "" : "operator";
    return create(ActionDecisionSchema, { key, effect: call.key, approved: answer === "approved", actor });
  });
  const verdict = verdicts.find((each) => each.key === call.digests);
  return decisions.decideApproval(verdict, { isNeeded: decisions.needsApproval(call.key, verdicts, { isRequired }) });
}

function askEffect(facts: Facts, call: EffectCall, mayWait = true): decisions.Decision {
  reach(facts, call);
  return decisions.decideEffect(facts, call, { mayWait });
}

function ask(row: Case): Answer | Answer[] {
  const known = row.facts ?? {};
  const given = (name: string) => row.given?.includes(name) ?? false;
  const facts = buildFacts(row.record ?? {}, known);
  const call = buildCall(row.call ?? { key: "fetch" });
  switch (row.ask) {
    case "step":
      return decisions.decideStep({ wasSaved: given("wasSaved"), isUsable: given("isUsable") });
    case "step result":
      return decisions.decideStepResult(facts, call.key, { isInEffect: given("isInEffect") });
    case "failed call":
      return askFailedCall(facts, call, row);
    case "inputs":
      return decisions.decideInputs(facts, call, row.call?.other ?? [], { canRunAgain: given("canRunAgain") });
    case "after own doubt":
      return decisions.mayRepeatDoubt(facts, call) ? "stop" : "continue";
    case "after stop":
      return decisions.decideAfterStop(facts, { isInEffect: given("isInEffect") });
    case "approval":
      return askApproval(call, known.verdicts ?? {}, given("isRequired"));
    case "beside requests":
      return decisions.decideBesideRequests({ hasRequests: given("hasRequests"), isInEffect: given("isInEffect") });
    case "effect":
      return askEffect(facts, call, !given("hasWaited"));
    case "meets doubt":
      return decisions.isEarlierDoubt(facts, call) ? "stop" : "continue";
    case "lookup":
      assert.ok(row.call?.lookup && row.call.tryNumber);
      return decisions.decideLookup(facts, call, row.call.lookup, row.call.tryNumber);
    case "key":
      return decisions.chooseKey(facts, call);
    case "merge":
      return decisions.decideMerge(facts, call, { wasCalled: given("wasCalled") });
    case "unrestored":
      return decisions.decideUnrestored(facts, call.key);
    case "lost turn":
      return decisions.decideLostTurn(facts, call, "loop", BigInt(known.lostStepAt ?? 0));
    case "return": {
      const handOvers = known.handedOverBefore ? [{ token: 1, call: known.handedOverBefore }] : [];
      const holds = decisions.decideReturn(facts, handOvers);
      return holds.length ? holds : "succeed";
    }
    default:
      assert.fail(`unknown decision: ${row.ask}`);
  }
}

function describe(answer: Answer): string {
  if (typeof answer === "string") return answer;
  let text: string = answer.action;
  if (answer.isLoss) text += " after a loss";
  if (answer.holdsPath) text += " the path";
  if (answer.about) text += ` for ${answer.about.key}`;
  return text;
}

for (const [rule, cases] of Object.entries(RULES)) {
  for (const row of cases.filter((each) => each.only !== "python")) {
    test(`${rule}: ${row.case}`, () => {
      const answers = [ask(row)].flat();
      assert.equal(answers.map(describe).join(", "), row.then);
      const { why, inputs } = answers[0] as decisions.Decision;
      if (row.why) assert.ok(why.includes(row.why), why);
      if (row.inputs) assert.deepEqual(inputs, row.inputs);
    });
  }
}

test("the table has every rule of the code", () => {
  const rules = read("../../src/durable/decisions.ts").match(/(?<=\/\/ Rule ")[^"]+/g);
  assert.deepEqual(rules?.sort(), Object.keys(RULES).sort());
});

test("new effects check each earlier one once", (t) => {
  const called = Array.from({ length: 200 }, (_, number) => `send ${number}`);
  const facts = buildFacts(Object.fromEntries(called.map((key) => [key, {}])), { called });
  const checks = t.mock.method(facts.reached, "has");
  for (const number of called.keys()) {
    assert.equal(askEffect(facts, buildCall({ key: `bill ${number}` })).action, "run");
  }
  assert.equal(checks.mock.callCount(), called.length);
});

test("a lost step withdraws a cached excuse", () => {
  const facts = buildFacts({ "send ann": { keyDefinition: "to" } }, { concurrent: true });
  assert.equal(askEffect(facts, buildCall({ key: "bill bob" })).action, "run");
  facts.noteStepLost(5n);
  assert.equal(askEffect(facts, buildCall({ key: "bill cy" })).action, "wait");
});
