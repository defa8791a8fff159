/**
 * Charges an invoice once, however often it is triggered. Shows validated input, a span and a job-scoped effect.
 *
 *     PAYMENTS_URL=http://127.0.0.1:8099/charges node build/invoice.js
 *     tenure job trigger invoice --payload '{"invoice": "A-17", "cents": 4200}' --reason "a try"
 */

import { trace } from "@opentelemetry/api";
import { ConsoleSpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { Agent, effect } from "tenure";
import { z } from "zod";

const paymentsUrl = process.env.PAYMENTS_URL;
if (!paymentsUrl) throw new Error("set PAYMENTS_URL to a URL that accepts a POST");

const traces = new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(new ConsoleSpanExporter())] });
traces.register();
const tracer = trace.getTracer("billing");

const Invoice = z.object({ invoice: z.string().min(1), cents: z.int().positive() });

const agent = new Agent("billing", { slots: 4 });

// The scope is the job, not the occurrence, so a second trigger for the same invoice gets the stored receipt.
// With another amount, it is held for review.
const charge = effect(
  "charge",
  async (invoice: z.infer<typeof Invoice>) => {
    const response = await fetch(paymentsUrl, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(invoice),
      signal: AbortSignal.timeout(30_000),
    });
    // The status tells the client whether the charge may have happened: not after a 402, but possibly after a 500.
    if (!response.ok) throw Object.assign(new Error(`charge failed: ${response.status}`), { status: response.status });
    return { receipt: await response.text() };
  },
  { key: "invoice", scope: "job", oneWrite: true },
);

// A payload that does not match the schema fails the run, without a retry.
agent.job("invoice", { owner: "billing", runbookUrl: "https://wiki.example/invoice", schema: Invoice }, (run) =>
  // This span is a child of the span that the client opens for the run.
  tracer.startActiveSpan("charge", { attributes: { invoice: run.payload.invoice } }, async (span) => {
    try {
      return await charge(run.payload);
    } finally {
      span.end();
    }
  }),
);

await agent.run();
await traces.shutdown();
