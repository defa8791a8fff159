import assert from "node:assert/strict";
import { test } from "node:test";
import { SpanStatusCode, trace } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { NotNow } from "../src/index.js";
import { runHandler } from "../src/testing/index.js";

const exporter = new InMemorySpanExporter();
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();

test("each attempt has a span, and only a failure is an error", async () => {
  const errors = [new NotNow(), new Error("broken")];
  await runHandler(
    async (run) => {
      if (run.attempt <= errors.length) throw errors[run.attempt - 1];
      await run.step("draft", 1, () => trace.getTracer("test").startSpan("model").end());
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
      ["run report", "succeeded", SpanStatusCode.UNSET],
    ],
  );
  assert.equal(spans[2]?.parentSpanContext?.spanId, spans[3]?.spanContext().spanId);
  assert.deepEqual([spans[3]?.attributes["tenure.attempt"], spans[3]?.attributes["tenure.cost.usd"]], [3, 0.5]);
});
