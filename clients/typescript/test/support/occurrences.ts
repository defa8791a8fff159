/** One occurrence on a real sidecar, and a mail server that counts what it accepts. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { DedupService, RecordState, Resolution } from "../../src/base/generated/tenure/v1/dedup_pb.js";
import {
  Agent,
  type AgentOptions,
  type Handler,
  type JobOptions,
  type Occurrence,
  type ServeOptions,
} from "../../src/index.js";
import { connect, PATIENT } from "./connections.js";
import { KEEP_CONNECTIONS } from "./http.js";
import { eventually, type Sidecar } from "./sidecar.js";

export const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/a", retryInitial: "100ms" };
let jobs = 0;

/** "503+" has a Retry-After header. The server accepts a message unless it answers with a 4xx or with "503+". */
export type Answer = number | "503+" | "reset";

/** `plan` lists the answers to the first requests with each body. All others get a 200. */
export async function startMailServer(t: TestContext, plan: Record<string, Answer[]> = {}) {
  const accepted: string[] = [];
  const server = createServer(KEEP_CONNECTIONS, async (request, response) => {
    const body = await text(request);
    const answer = plan[body]?.shift() ?? 200;
    if (!/^4|\+/.test(String(answer))) accepted.push(body);
    if (answer === "reset") request.socket.resetAndDestroy();
    else if (answer === "503+") response.writeHead(503, { "Retry-After": "1" }).end("{}");
    else response.writeHead(answer).end('{"id":"m1"}');
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const post = (body: string) => fetch(url, { method: "POST", body });
  const send = async (body: string): Promise<string> => {
    const response = await post(body);
    if (!response.ok) throw new Error(`status ${response.status}`);
    return `sent ${body}`;
  };
  return { accepted, url, post, send };
}

/** Serves a job with an agent of its own. */
export function serveJob(
  t: TestContext,
  sidecar: Sidecar,
  name: string,
  handler: Handler,
  options?: ServeOptions,
  agentOptions?: AgentOptions,
) {
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const logger = { info: write, warn: write, error: write };
  const agent = new Agent("tests", { address: sidecar.address, ...PATIENT, logger, ...agentOptions });
  t.after(() => agent.close());
  agent.job(name, handler);
  const served = agent.run({ handleSignals: false, ...options });

  const ended = (): Promise<Occurrence> =>
    eventually(async () => {
      const { value } = await agent.occurrences(name).next();
      return value && (value.held || value.ended) ? value : undefined;
    });
  return { agent, name, lines, served, ended };
}

/** Triggers a new job, and serves it. */
export async function start(
  t: TestContext,
  sidecar: Sidecar,
  handler: Handler,
  job: Partial<JobOptions> = {},
  options?: ServeOptions,
) {
  const serving = serveJob(t, sidecar, `job-${++jobs}`, handler, options);
  await serving.agent.applyJob(serving.name, { ...JOB, ...job });
  await serving.agent.triggerJob(serving.name);
  return serving;
}

/** Returns the state in which the handler's occurrence ends, or "held". */
export async function outcome(t: TestContext, sidecar: Sidecar, handler: Handler): Promise<string> {
  const { held, state } = await (await start(t, sidecar, handler)).ended();
  return held ? "held" : state;
}

/** Settles the only effect in doubt of a job, as an operator does. */
export async function settle(
  t: TestContext,
  sidecar: Sidecar,
  job: string,
  as: "completed" | "retry" | "new-path",
): Promise<void> {
  const { connection } = connect(t, sidecar.operatorAddress);
  const { records } = await connection.unary(DedupService.method.listRecords, { state: RecordState.UNKNOWN });
  const [held, ...others] = records.filter((record) => record.job === job);
  assert.deepEqual(others, []);
  const resolution = as === "completed" ? Resolution.COMPLETED : Resolution.RETRY;
  const request = {
    key: held?.key,
    attempt: held?.attempt,
    resolution,
    newPath: as === "new-path",
    actor: "tests",
    reason: "checked",
  };
  await connection.unary(DedupService.method.resolveRecord, request);
}
