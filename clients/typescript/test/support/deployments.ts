/** A job whose replicas are processes of deployed.ts, and a server that counts their requests and can delay them. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { Agent, type JobOptions, type Occurrence } from "../../src/index.js";
import { PATIENT } from "./connections.js";
import { KEEP_CONNECTIONS } from "./http.js";
import { JOB } from "./occurrences.js";
import { eventually, type Sidecar, tieToThisProcess } from "./sidecar.js";

let jobs = 0;

/** The first request with each of the `slow` names waits for `answer`. A GET returns `list`. */
async function startReceiver(t: TestContext, slow: string[]) {
  const waiting = new Map<string, ServerResponse>();
  const receiver = {
    url: "",
    list: "",
    got: [] as string[],
    cancelled: [] as string[],
    gets: (name: string) => eventually(() => receiver.got.includes(name)),
    answer: (name: string, status = 200) => waiting.get(name)?.writeHead(status).end(`${name}!`),
  };
  const server = createServer(KEEP_CONNECTIONS, async (request, response) => {
    if (request.method === "GET") return response.end(receiver.list);
    const name = await text(request);
    receiver.got.push(name);
    response.on("close", () => response.writableEnded || receiver.cancelled.push(name));
    return slow.includes(name) && !waiting.has(name) ? waiting.set(name, response) : response.end(`${name}!`);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  receiver.url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  return receiver;
}

function startReplica(t: TestContext, address: string, options: object) {
  const program = [join(__dirname, "deployed.js"), address, JSON.stringify(options)];
  const child = spawn(process.execPath, program, { stdio: ["ignore", "pipe", "inherit"] });
  tieToThisProcess(child);
  const closed = once(child, "close");
  t.after(() => child.kill("SIGKILL") && closed);
  const replica = {
    child,
    output: "",
    says: (line: RegExp) => eventually(() => line.test(replica.output)).catch(() => assert.match(replica.output, line)),
    stop: () => child.kill("SIGTERM") && replica.says(/stopping/),
    exits: async () => assert.deepEqual(await closed, [0, null], replica.output),
  };
  child.stdout.on("data", (data) => {
    replica.output += data;
  });
  return replica;
}

/** Triggers a new job that has one attempt. */
export async function deploy(
  t: TestContext,
  sidecar: Sidecar,
  handler: string,
  slow: string[],
  more?: Partial<JobOptions>,
) {
  const job = `${handler}-${++jobs}`;
  const receiver = await startReceiver(t, slow);
  const connect = () => new Agent("tests", { address: sidecar.address, ...PATIENT });
  const client = connect();
  t.after(() => client.close());
  async function trigger(): Promise<void> {
    await using own = connect();
    await own.applyJob(job, { ...JOB, attemptsMax: 1, ...more });
    await own.triggerJob(job);
  }
  const reaches = (condition: (occurrence: Occurrence) => unknown): Promise<Occurrence> =>
    eventually(async () => {
      const { value } = await client.occurrences(job).next();
      return value && condition(value) ? value : undefined;
    });
  await trigger();
  return {
    job,
    receiver,
    trigger,
    reaches,
    start: (options = {}) => startReplica(t, sidecar.address, { job, handler, url: receiver.url, ...options }),
    outcome: () => reaches((each) => each.held || each.ended).then((each) => (each.held ? "held" : each.state)),
    result: async () => client.waitForResult(await reaches((each) => each.state === "succeeded")),
  };
}
