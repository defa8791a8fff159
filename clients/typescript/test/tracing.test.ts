import assert from "node:assert/strict";
import { test } from "node:test";
import { SpanStatusCode, trace } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { NotDone, NotNow } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { effect, step } from "./support/definitions.js";

const exporter = new InMemorySpanExporter();
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();

test("each attempt has a span, and only a failure is an error", async () => {
  const errors = [new NotNow(), new Error("broken")];
  await runHandler(
    async (run) => {
      if (run.attempt <= errors.length) throw errors[run.attempt - 1];
      await step("draft", () => trace.getTracer("test").startSpan("model").end())();
      run.spend({ usd: 0.5 });
    },
    { job: "report", attempts: 3 },
  );
  const spans = exporter.getFinishedSpans();
  assert.deepEqual(
    spans.map((span) => [span.name, span.attributes["tenure.outcome"], span.status.code]),
    [
      ["run report", "deferred", SpanStatusCode.UNSET],
      ["run report", "failed", SpanStatusCode.ERROR],
      ["model", undefined, SpanStatusCode.UNSET],
      ["step draft", "done", SpanStatusCode.UNSET],
      ["run report", "succeeded", SpanStatusCode.UNSET],
    ],
  );
  assert.equal(spans[2]?.parentSpanContext?.spanId, spans[3]?.spanContext().spanId);
  assert.equal(spans[3]?.parentSpanContext?.spanId, spans[4]?.spanContext().spanId);
  assert.deepEqual([spans[4]?.attributes["tenure.attempt"], spans[4]?.attributes["tenure.cost.usd"]], [3, 0.5]);
});

test("a call's span shows reuse and errors, but no arguments", async () => {
  const draft = step("draft", (topic: string) => topic);
  const send = effect("send", (_to: string) => Promise.reject(new NotDone("mailbox full")));
  exporter.reset();
  await runHandler(async () => send(await draft("classified")), { attempts: 2 }).catch(() => {});
  const spans = exporter.getFinishedSpans().filter((span) => !span.name.startsWith("run "));
  assert.deepEqual(
    spans.map((span) => `${span.name} ${span.attributes["tenure.outcome"]}`),
    ["step draft done", "effect send failed", "step draft reused", "effect send failed"],
  );
  assert.deepEqual([spans[1]?.status.code, spans[1]?.events[0]?.name], [SpanStatusCode.ERROR, "exception"]);
  assert.doesNotMatch(JSON.stringify(spans.map((span) => span.attributes)), /classified/);
});

test("an error in a span omits the key of a call", async () => {
  const key = `report-1700000000000-${"0".repeat(24)}-login-5ec2e7`;
  const login = step("login", () => Promise.reject(new Error(`${key} is in doubt`)));
  exporter.reset();
  await runHandler(() => login()).catch(() => {});
  const spans = exporter.getFinishedSpans();
  assert.equal(spans.filter((span) => span.status.message?.includes("-*** is in doubt")).length, 2);
  assert.doesNotMatch(JSON.stringify(spans.map((span) => [span.status, span.events])), /5ec2e7/);
});
