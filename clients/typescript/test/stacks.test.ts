/** What a call report keeps of a long stack. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { formatStack } from "../src/jobs/reporting/stacks.js";

test("a long stack loses the frames of libraries first", () => {
  const error = new Error("down");
  const library = "    at send (/app/node_modules/sdk/index.js:1:1)\n".repeat(300);
  error.stack = `Error: down\n${library}    at refund (/app/tools.js:7:1)`;
  const text = formatStack(error, [{ stack: "Error\n    at handler (/app/main.js:3:1)" }]);
  assert.match(text, /^Error: down\n.*at refund .*at handler /s);
  assert.ok(Buffer.byteLength(text) <= 8_192);
});
