import assert from "node:assert/strict";
import { resolve } from "node:path";
import { test } from "node:test";
import { digestSite } from "../src/jobs/reporting/sites.js";

const inClient = (location: string) => resolve(__dirname, "../src", location);

function digest(...callers: string[]): string {
  const frames = [inClient("api/decorators.js:1:1"), ...callers].map((each) => `    at call (${each})`);
  return digestSite("draft", { stack: ["Error", ...frames].join("\n") });
}

test("an upgrade of the client changes no site", () => {
  const before = digest("/app/job.js:5:1", inClient("jobs/execution.js:10:1"), "/tracing/context.js:7:1");
  const after = digest("/app/job.js:5:1", inClient("jobs/execution.js:12:1"), inClient("jobs/worker.js:3:1"));
  assert.equal(after, before);
});

test("a site tells the callers of one line apart", () => {
  const callers = [[], ["/app/job.js:8:1"], ["/app/job.js:9:1"], [inClient("jobs/execution.js:10:1")]];
  const sites = callers.map((each) => digest("/app/job.js:5:1", ...each));
  assert.equal(new Set(sites).size, callers.length);
  assert.equal(new Set(sites.map((each) => each.split(".")[0])).size, 1);
});
