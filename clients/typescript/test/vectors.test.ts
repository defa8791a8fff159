import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";
import { test } from "node:test";
import { digestArguments } from "../src/base/codec/instances.js";
import { checkIdentity, fingerprint, looseFingerprint, runKey } from "../src/base/codec/keys.js";
import { readResult, storeResult } from "../src/base/codec/results.js";
import { maskError, maskForApprover } from "../src/base/codec/secrets.js";
import { decodeValue, encodeValue } from "../src/base/codec/values.js";
import { describeCall } from "../src/base/descriptions.js";
import { publicData } from "../src/base/inputs/older-digests.js";
import { effect, InvalidArgument, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { outcomeOfStatus } from "../src/session/records/error-outcomes.js";
import { isIncidental, kindOf } from "../src/session/records/request-kinds.js";

const NOTATION: Record<string, (of: never) => unknown> = {
  int: BigInt,
  float: Number,
  bytes: (hex: string) => Buffer.from(hex, "hex"),
  time: (text: string) => new Date(text),
  set: (items: unknown[]) => new Set(items),
  map: (pairs: [unknown, unknown][]) => new Map(pairs),
};
const file = resolve(__dirname, "../../../conformance/vectors.json");
const vectors = JSON.parse(readFileSync(file, "utf8"), (_, item) => NOTATION[item?.["@"]]?.(item.of as never) ?? item);
const text = (bytes: Uint8Array | undefined) => Buffer.from(bytes ?? "not stored").toString();
const FORMS: Record<string, (value: unknown) => string> = {
  fingerprint: (value) => fingerprint(value).toString("hex"),
  step_result: (value) => text(storeResult(value, "step").bytes),
  effect_result: (value) => text(storeResult(value, "effect").bytes),
  payload: (value) => text(encodeValue(value)),
};
const fromPython = (tree: string) => readResult(Buffer.from(`tenure-value:1:${tree}`));

for (const { name, value, ...forms } of vectors.values) {
  test(`the forms of ${name} equal Python's`, () => {
    assert.deepEqual(Object.fromEntries(Object.keys(forms).map((form) => [form, FORMS[form]?.(value)])), forms);
    assert.deepEqual(readResult(storeResult(value, "step").bytes ?? Buffer.of()), value);
    if (forms.payload) assert.deepEqual(decodeValue(Buffer.from(forms.payload)), value);
  });
}

test("the keys of wrapped functions equal Python's", async (t) => {
  for (const { arguments: given, key, steps, effect: suffix, key_definition } of vectors.calls) {
    const args: object[] = key ? [{ to: given[0], more: given[1] }] : given;
    const note = (..._: Record<string, unknown>[]) => {};
    const draft = step("draft", note, { key: key ?? undefined });
    const email = effect("email", note, { key: key ?? undefined });
    const { state, thrown } = await runHandler(async (run) => {
      const { session } = currentRun.getStore()?.context ?? assert.fail();
      const { mock } = t.mock.method(session, "call");
      for (const call of [draft, draft, email]) await call(...(args as never[]));
      const sent = mock.calls
        .filter((call) => /saveStep|beginRecord/.test(call.arguments[0]))
        .map((call) => call.arguments[1] as { key: string; placement?: { keyDefinition: string } });
      assert.deepEqual(
        sent.map((each) => each.key),
        [...steps, "journal-1", suffix].map((each) => run.key(each)),
      );
      assert.equal(sent[3]?.placement?.keyDefinition, key_definition);
    });
    assert.deepEqual([state, thrown], ["succeeded", undefined]);
  }
});

test("keys equal Python's", () => {
  for (const { base, slash, suffix, key } of vectors.keys) {
    assert.equal(runKey({ idempotencyKey: base, slashKeys: slash }, suffix), key);
  }
});

test("results that a client writes in its own way are read alike", () => {
  for (const { stored, value } of vectors.stored) {
    const parts = (stored as string).split("\ud800").map((part) => Buffer.from(part).toString("latin1"));
    assert.deepEqual(readResult(Buffer.from(parts.join("\xed\xa0\x80"), "latin1")), value);
    assert.deepEqual(storeResult(value, "step").value, value);
  }
});

test("HTTP statuses mean the same as in Python", () => {
  for (let status = 300; status < 600; status++) {
    const listed = vectors.statuses_not_done.some(([from, to]: [number, number]) => from <= status && status <= to);
    assert.equal(outcomeOfStatus(status), listed ? "notDone" : "inDoubt", String(status));
  }
});

test("Python's objects become plain data, or fail with their type", async () => {
  const state = `{"text":"hi","n":["tuple",1,2],"__pydantic_fields_set__":["set","n"],"__pydantic_extra__":{"more":1}}`;
  const items = `["instance",0,"object",["list"],${state}],["enum",1,"RED","red"],["Decimal","1.10"]`;
  const expected = [{ text: "hi", n: [1, 2], more: 1 }, "red", "1.10"];
  assert.deepEqual(fromPython(`[[["app","Model"],["app","Color"]],["list",${items}]]`), expected);
  const response = `["instance",0,"object",["list"],{"status_code":201,"content":["bytes","eyJpZCI6N30="]}]`;
  const stored = fromPython(`[[["tenure._stored_response","StoredResponse"]],${response}]`) as Response;
  assert.deepEqual([stored.status, await stored.json()], [201, { id: 7 }]);
  assert.throws(() => fromPython(`[[],["datetime",2026,1,1,0,0,0,0,0]]`), /datetime without a time zone/);
  assert.throws(() => fromPython(`[[],["Fraction",1,3]]`), /Python Fraction/);
  assert.throws(() => readResult(Buffer.from("tenure-value:2:[]")), /Upgrade this client/);
});

test("undefined is treated as in JSON, and the first caller sees that too", () => {
  const value = { gone: undefined, list: [undefined] };
  assert.deepEqual(fingerprint(value), fingerprint({ list: [null] }));
  assert.deepEqual(storeResult(value, "step").value, { list: [null] });
  assert.deepEqual(storeResult(undefined, "step"), { value: undefined, bytes: Buffer.of() });
});

test("a result of node-postgres stays the original, and identifies the same calls in a replay", () => {
  const load = createRequire(resolve("package.json"));
  const { Result, types } = load("pg");
  const { Field } = load("pg-protocol/dist/messages.js");
  for (const mode of ["array", undefined]) {
    const result = new Result(mode, types);
    result.addFields([new Field("at", 0, 0, types.builtins.TIMESTAMPTZ, 8, -1, "text")]);
    result.addRow(result.parseRow(["2026-01-02 03:04:05+00"]));
    result.addCommandComplete({ text: "SELECT 1" });
    const identities = (each: typeof result) => [
      looseFingerprint([each, each.fields]),
      digestArguments([each, each.fields], undefined),
      publicData({ each }),
      fingerprint(each.rows),
    ];
    for (const instances of [false, true]) {
      const { value, bytes } = storeResult([result], "effect", { instances });
      assert.equal(value[0], result);
      assert.ok(bytes);
      const replayed = readResult(bytes) as unknown[];
      assert.deepEqual(identities(replayed[0]), identities(result));
      assert.deepEqual(storeResult(replayed, "effect", { instances }).bytes, bytes);
      assert.equal(storeResult([result, new (class Page {})()], "step", { instances }).bytes, undefined);
    }
  }
});

test("a value without a stored form is named, and cannot identify a call", () => {
  const cycle: unknown[] = [];
  cycle.push({ cycle });
  const loop = new Set<unknown>();
  loop.add(loop);
  let huge: unknown[] = [];
  for (let level = 0; level < 40; level++) huge = [huge, huge];
  const cases: [unknown, RegExp][] = [
    [{ client: new URL("http://localhost") }, /result\.client is not plain data \(URL\).*ORM, return primary keys$/],
    [{ call: () => 1 }, /result\.call is not plain data \(function\).* and objects$/],
    [{ at: new Date(Number.NaN) }, /\(Date\)/],
    [{ reply: Promise.resolve() }, /\(Promise\)/],
    [cycle, /Remove the cycle/],
    [loop, /Remove the cycle/],
  ];
  for (const [value, why] of cases) {
    const stored = storeResult(value, "step");
    assert.equal(stored.value, value);
    assert.match(stored.bytes ? "stored" : stored.whyNot, why);
    assert.throws(() => checkIdentity(value, "pass { key }"), /^InvalidArgument: input.* pass \{ key \}/);
  }
  assert.throws(() => encodeValue(huge), /more than 1000000 values/);
  assert.equal(storeResult("x".repeat(900_000), "step").bytes, undefined);
});

test("a checkpoint comes back as it was given, or is refused", () => {
  for (const value of ["page 7", "7", "null", "", '{"a":1}', "\ud800", "\ufeffa", 7, false, Buffer.of(255)]) {
    assert.deepEqual(decodeValue(encodeValue(value)), value);
  }
  for (const value of [new Date(), new Map(), Number.NaN]) assert.throws(() => encodeValue({ value }), InvalidArgument);
});

test("the description of a call masks secrets and fits its limits", () => {
  assert.equal(describeCall("a", { to: "ann", apiKey: "sk-1" }, undefined).detail, '{"to":"ann","apiKey":"***"}');
  assert.deepEqual(describeCall("é".repeat(99), 1, "日".repeat(99)), { name: "é".repeat(64), detail: "日".repeat(85) });
});

test("an approver sees all but credentials", () => {
  for (const { data, shown } of vectors.approval_masks) assert.deepEqual(maskForApprover(data), shown);
});

test("a stored error has no credential", () => {
  for (const { text, stored } of vectors.error_masks) assert.deepEqual([text, stored].map(maskError), [stored, stored]);
});

test("the kinds of requests match the shared vectors", () => {
  for (const { method, path, body = "", headers = {}, kind } of vectors.requests) {
    const request = { method, path, body: Buffer.from(body), headers: Object.entries(headers).flat() };
    const found = kindOf(request);
    assert.equal(found === "write" && isIncidental(request) ? "incidental" : found, kind, `${method} ${path}`);
  }
});
