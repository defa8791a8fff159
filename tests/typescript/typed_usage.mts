// Typical calls that the manual does not show. test_package.py checks their types against the packed client.
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import OpenAI from "openai";
import { Agent, ApprovalRejected, effect, meteredFetch, NotDone, patient, type Run, step } from "tenure";
import { z } from "zod";

declare const agent: Agent;
declare function askModel(customer: string): Promise<string>;
declare function sendEmail(mail: { to: string; text: string }): Promise<string>;
declare const url: string;
declare function findRefund(order: string): Promise<Response | undefined>;
declare function pay(order: { id: string; cents: number }): Promise<string>;
declare function poll(token: bigint, signal: AbortSignal): Promise<void>;
declare function write(token: bigint, signal: AbortSignal): Promise<void>;
declare function spendMoney(signal: AbortSignal): Promise<void>;
declare function search(): Promise<void>;

{
  const agent = new Agent("digests", { slots: 32 });
  const schema = z.object({ customers: z.array(z.string()) });

  const draft = step("draft", askModel);
  const send = effect("email", sendEmail, { key: "to" });

  agent.job("digest", { owner: "team-a", runbookUrl: "https://wiki.example/digest", schema }, async (run) => {
    for (const to of run.payload.customers) {
      await send({ to, text: await draft(to) });
    }
  });

  await agent.run();
}

{
  const job = { owner: "team-a", runbookUrl: "https://wiki.example/digest" };
  await agent.applyJob("remind-7", { ...job, after: "90s" });
  await agent.triggerJob("digest-ann", { payload: { customer: "ann" } });
  for await (const { name, nextDue } of agent.listJobs("digest-*")) console.log(name, nextDue);

  for await (const failed of agent.occurrences("digest-*", { state: "failed", since: "2h" })) {
    if (failed.canRetry) await agent.retryJob(failed);
  }
  await agent.deleteJob("remind-7");
}

{
  const refund = effect(
    "refund",
    async (order: string, cents: number) => {
      if (cents > 10_000) throw new NotDone("the amount is too high");
      return await fetch(url, { method: "POST", body: JSON.stringify({ order, cents }) });
    },
    { key: (order) => order, inDoubt: (order) => findRefund(order) },
  );
}

{
  const refund = effect("refund", pay, { approval: ({ cents }) => cents > 10_000 });

  agent.job("refund", async () => {
    try {
      return await refund({ id: "A-17", cents: 25_000 });
    } catch (error) {
      if (!(error instanceof ApprovalRejected)) throw error;
      return `not refunded: ${error.facts.explanation}`;
    }
  });

  for (const request of await agent.listApprovals("refund")) {
    await agent.decideApproval(request, { approve: JSON.parse(request.arguments).cents < 50_000, actor: "ann" });
  }
}

{
  agent.leader("poller", { heartbeatTimeout: "30s", owner: "team-a" }, async (lease) => {
    while (lease.valid) {
      await poll(lease.token, lease.signal);
      lease.heartbeat();
    }
  });
}

{
  async function followLeader(signal: AbortSignal) {
    for await (const { holders } of agent.observe("poller", { signal })) {
      console.log(holders[0]?.host ?? "nobody", "leads");
    }
  }
}

{
  {
    await using lease = await agent.lease("inbox", { wait: "1m" });
    await write(lease.token, lease.signal);
  }
  {
    await using guard = await agent.guard("report");
    await spendMoney(guard.signal);
  }
  await agent.limit("search-api");
  await search();
}

{
  const openai = new OpenAI({ fetch: meteredFetch({ limit: "openai" }) });
  const anthropic = new Anthropic({ fetch: meteredFetch() });
  const local = createOpenAI({ baseURL: "http://127.0.0.1:8000/v1", fetch: meteredFetch({ price: { input: 0.1, output: 0.4 } }) });

  async function ask(run: Run) {
    const response = await openai.responses.create({ model: "gpt-4o-mini", input: "Hello" }, { signal: run.signal });
    return response.output_text;
  }

  agent.job("ask", { owner: "team-a", runbookUrl: "https://wiki.example/ask", maxCost: 0.5 }, patient(ask));
}
