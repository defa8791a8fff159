/** What a call report and the log keep of a long stack. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { CLIENT_FOLDER, formatStack, withStack } from "../src/base/stacks.js";

test("a long stack loses the frames of libraries first", () => {
  const error = new Error("down");
  const library = "    at send (/app/node_modules/sdk/index.js:1:1)\n".repeat(300);
  error.stack = `Error: down\n${library}    at refund (/app/tools.js:7:1)`;
  const text = formatStack(error, [{ stack: "Error\n    at handler (/app/main.js:3:1)" }]);
  assert.match(text, /^Error: down\n.*at refund .*at handler /s);
  assert.ok(Buffer.byteLength(text) <= 8_192);
});

const CLIENT = `    at drive (${CLIENT_FOLDER}durable/driver.js:1:1)`;
const SEND = "    at send (/app/main.js:2:1)";
const HANDLER = "    at handler (/app/main.js:7:9)";

test("the log has the causes, and the user's frames once", () => {
  const cause = Object.assign(new Error(), { stack: `Error: down\x1b\n${SEND}\n${CLIENT}` });
  const error = Object.assign(new AggregateError([cause, { token: "secret" }]), { stack: "AggregateError: all" });
  const site = { stack: `Error\n${CLIENT}\n${HANDLER}` };
  assert.deepEqual(withStack(error, [site, site]).split("\n  "), [
    "AggregateError: all",
    "Caused by: Error: down ",
    SEND,
    HANDLER,
  ]);
  assert.ok(cause.stack.includes(CLIENT));
});

test("the log keeps the frames of a bug in the client", () => {
  const error = Object.assign(new TypeError(), { stack: `TypeError: bug\n${CLIENT}\n${HANDLER}` });
  assert.ok(withStack(error).includes(CLIENT));
});
