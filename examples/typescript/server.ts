/**
 * An Express server that also serves jobs. Any replica accepts an export, and one of them produces it.
 *
 *     PORT=3000 node build/server.js
 *     curl -X POST http://127.0.0.1:3000/exports/ann
 */

import type { AddressInfo } from "node:net";
import express from "express";
import { Agent, effect, step, TenureError } from "tenure";
import { z } from "zod";

const agent = new Agent("shop", { slots: 4 });

const schema = z.object({ customer: z.string() });

const collect = step("collect", async (customer: string) => `${customer}.csv`);
const notify = effect("notify", async (file: string) => console.log(`${file} is ready`), { oneWrite: true });

agent.job("export", { owner: "shop", runbookUrl: "https://wiki.example/export", schema }, async (run) => {
  const file = await collect(run.payload.customer);
  await notify(file);
  return file;
});

const app = express();

app.post("/exports/:customer", async (request, response) => {
  try {
    // When this returns, the cluster has stored the work, and it survives this process.
    await agent.triggerJob("export", { payload: { customer: request.params.customer } });
    response.sendStatus(202);
  } catch (error) {
    if (!(error instanceof TenureError)) throw error;
    console.error(error.message);
    response.sendStatus(503);
  }
});

// The server does not wait for a sidecar.
const server = app.listen(Number(process.env.PORT ?? 3000), "127.0.0.1", (error) => {
  if (error) throw error;
  console.log(`listening on http://127.0.0.1:${(server.address() as AddressInfo).port}`);
});

// Requests still need the agent, so the server stops first. Running handlers then get their time to finish.
const serverClosed = new AbortController();
server.on("close", () => serverClosed.abort());
for (const signal of ["SIGTERM", "SIGINT"]) process.once(signal, () => server.close());

await agent.run({ signal: serverClosed.signal, handleSignals: false });
