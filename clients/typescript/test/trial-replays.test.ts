import assert from "node:assert/strict";
import { test } from "node:test";
import { effect, type Run, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";

const send = effect("send", (text: string) => text, { approval: true });
const draft = step("draft", (run: Run) => () => `draft ${run.attempt}`);

test("a request that a replay would not repeat is never filed", async () => {
  for (const onError of [undefined, () => "caught"]) {
    const ended = await runHandler(async (run) => send((await draft(run))()).catch(onError));
    assert.deepEqual([ended.state, ended.attempts, ended.approvalRequests], ["retrying", 2, []]);
    assert.match(ended.error, /nobody was asked to approve send.*the result of draft/);
  }
});

test("a request that its trial replay repeats is filed", async () => {
  const ended = await runHandler((run) => draft(run).then(() => send("fixed")));
  assert.deepEqual([ended.state, ended.attempts, ended.approvalRequests.length], ["succeeded", 3, 1]);
});

test("nobody is asked after an effect without a stored result", async () => {
  const open = effect("open", () => () => {});
  const ended = await runHandler(() => open().then(() => send("fixed")));
  assert.deepEqual(ended.approvalRequests, []);
  assert.match(ended.error, /ResultNotKept/);
});

test("a subclass of String is stored, and needs no trial replay", async () => {
  const write = step("write", (run: Run) => new (class extends String {})(`draft ${run.attempt}`));
  const ended = await runHandler(async (run) => send(`${await write(run)}`));
  assert.deepEqual([ended.result, ended.attempts], ["draft 1", 2]);
});
