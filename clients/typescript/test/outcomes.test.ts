import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request as httpRequest } from "node:http";
import { type AddressInfo, connect } from "node:net";
import { after, before, test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import { Client, credentials } from "@grpc/grpc-js";
import { generateText } from "ai";
import OpenAI from "openai";
import { request as undiciRequest } from "undici";
import { Indefinite, Unavailable } from "../src/base/errors.js";
import type { Session } from "../src/session/connection/types.js";
import { classifyError } from "../src/session/records/error-outcomes.js";
import { Attempt, type Policy } from "../src/session/records/records.js";

const tries = new Map<string, number>();
/** Emits "hung" when it leaves a request unanswered. A path such as /500,429/ names the answer to each try. */
const server = createServer((request, response) => {
  const plan = request.url?.split("/")[1] ?? "";
  const count = tries.get(request.url ?? "") ?? 0;
  tries.set(request.url ?? "", count + 1);
  const answers = plan.split(",");
  const answer = answers[count % answers.length];
  request.resume().on("end", () => {
    const headers = {
      "content-type": "application/json",
      "retry-after-ms": "1",
      location: "/429",
      connection: "close",
    };
    if (answer === "reset") request.socket.resetAndDestroy();
    else if (answer === "hang") server.emit("hung");
    else if (answer === "garbage") request.socket.end("not HTTP\r\n\r\n");
    else if (answer === "cut") request.socket.end("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{");
    else if (answer === "html") response.writeHead(200, headers).end("<html>");
    else response.writeHead(Number(answer), headers).end("{}");
  });
});
let base = "";
/** Refuses connections. It is the local port of an open connection, so no other test can listen on it. */
let refusing = "";

before(async () => {
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  base = `http://127.0.0.1:${port}`;
  const holder = connect({ port, host: "127.0.0.1", localAddress: "127.0.0.1" }).on("error", () => {});
  await once(holder, "connect");
  refusing = `127.0.0.1:${holder.localPort}`;
});
after(() => server.close().closeAllConnections());

/** With this policy, only what is known about an error or a request can raise a doubt. */
const UNPROVEN = { skipsProof: true };

/** Runs `work` as an effect, and returns the outcome that is sent to the cluster. */
async function recorded(work: () => unknown, rules: Partial<Policy> = UNPROVEN): Promise<string> {
  let outcome = "done";
  const call = async (_: string, sent: { inDoubt: boolean; retryable: boolean }) => {
    outcome = sent.inDoubt ? "inDoubt" : sent.retryable ? "notDone" : outcome;
  };
  const log = { info() {}, warn() {}, error() {} };
  const attempt = new Attempt({ call } as unknown as Session, log, { key: "k", attempt: 1 });
  await attempt.perform(work, { repeat: false, ...rules }).catch(() => {});
  return outcome;
}

const messages = [{ role: "user" as const, content: "hi" }];
const openai = (baseURL: string, signal?: AbortSignal, options: object = { maxRetries: 0 }) =>
  new OpenAI({ apiKey: "k", baseURL, ...options }).chat.completions.create({ model: "m", messages }, { signal });
const anthropic = (baseURL: string, signal?: AbortSignal, maxRetries = 0) =>
  new Anthropic({ apiKey: "k", baseURL, maxRetries }).messages.create(
    { model: "m", max_tokens: 1, messages },
    { signal },
  );
const vercel = (baseURL: string, abortSignal?: AbortSignal, maxRetries = 0) =>
  generateText({ model: createOpenAI({ apiKey: "k", baseURL }).chat("m"), messages, maxRetries, abortSignal });

function rejectUnlessOk(status = 0): void {
  if (status >= 300) throw new Error("the request failed");
}

const CLIENTS: Record<string, (url: string, signal?: AbortSignal) => Promise<unknown>> = {
  openai,
  anthropic,
  vercel,
  async fetch(url, signal) {
    const response = await fetch(url, { method: "POST", signal });
    rejectUnlessOk(response.status);
    return response.json();
  },
  async undici(url, signal) {
    return (await undiciRequest(url, { method: "POST", signal, throwOnError: true })).body.text();
  },
  async http(url, signal) {
    const [response] = await once(httpRequest(url, { method: "POST", signal }).end(), "response");
    await response.toArray();
    rejectUnlessOk(response.statusCode);
  },
};
const ANSWERS = { 400: "notDone", 429: "notDone", 503: "inDoubt", 408: "inDoubt", 500: "inDoubt", 303: "inDoubt" };

for (const [name, send] of Object.entries(CLIENTS)) {
  test(`the failures of ${name}`, async () => {
    for (const [answer, outcome] of Object.entries(ANSWERS)) {
      if (name === "undici" && answer === "303") continue; // it returns a redirect, and does not throw
      assert.equal(await recorded(() => send(`${base}/${answer}`)), outcome, answer);
    }
    const errorOf = (url: string, signal?: AbortSignal) => send(url, signal).catch((error) => error);
    for (const answer of ["reset", "garbage", "cut"]) {
      assert.equal(classifyError(await errorOf(`${base}/${answer}`)), "inDoubt", answer);
    }
    const abortWhenHung = (reason?: unknown) => {
      const controller = new AbortController();
      server.once("hung", () => controller.abort(reason));
      return controller.signal;
    };
    assert.equal(classifyError(await errorOf(`${base}/hang`, abortWhenHung())), "inDoubt");
    assert.equal(await recorded(() => send(`${base}/hang`, abortWhenHung("stop"))), "inDoubt");
    assert.equal(await recorded(() => send(`http://${refusing}`), { oneWrite: true }), "notDone");
  });
}

test("a failed TLS handshake is not done", async () => {
  const send = () => fetch(base.replace("http", "https"));
  assert.equal(await recorded(send, { oneWrite: true }), "notDone");
});

test("a response that cannot be decoded is in doubt", async () => {
  for (const name of ["fetch", "openai", "anthropic", "vercel"]) {
    assert.equal(await recorded(() => CLIENTS[name]?.(`${base}/html`)), "inDoubt", name);
  }
});

test("a rejection after a retry or a redirect is in doubt if the earlier try was", async () => {
  for (const [plan, outcome] of Object.entries({
    "500,429": "inDoubt",
    "503,429": "inDoubt",
    "429,429": "notDone",
    307: "inDoubt",
  })) {
    assert.equal(await recorded(() => openai(`${base}/${plan}`, undefined, { maxRetries: 1 })), outcome, plan);
    assert.equal(await recorded(() => anthropic(`${base}/${plan}`, undefined, 1)), outcome, plan);
    assert.equal(await recorded(() => vercel(`${base}/${plan}`, undefined, 1)), outcome, plan);
  }
  const unseen = { maxRetries: 0, fetch: async () => new Response("{}", { status: 429 }) };
  assert.equal(await recorded(() => openai(base, undefined, unseen)), "inDoubt");
});

test("a request that is still open is in doubt, and does not affect a concurrent effect", async () => {
  const hung = once(server, "hung");
  const giveUp = () => hung.then(() => Promise.reject(new Error("gave up")));
  const open = recorded(() => Promise.race([fetch(`${base}/hang`), giveUp()]));
  const rejected = recorded(() => hung.then(() => openai(`${base}/429`)));
  assert.deepEqual(await Promise.all([open, rejected]), ["inDoubt", "notDone"]);
});

test("the failures of sockets, timeouts and gRPC", async () => {
  const [refused] = await once(connect(Number(refusing.split(":")[1]), "127.0.0.1"), "error");
  const timeout = AbortSignal.timeout(1);
  await once(timeout, "abort");
  const client = new Client(refusing, credentials.createInsecure(), { "grpc.enable_http_proxy": 0 });
  const unavailable = await new Promise((done) => client.makeUnaryRequest("/a/b", Buffer.from, String, "", done));
  client.close();
  const cycle = new Error("outer");
  cycle.cause = new Error("inner", { cause: cycle });
  const cases: [unknown, string | undefined][] = [
    [refused, "notDone"],
    [unavailable, "notDone"],
    [timeout.reason, "inDoubt"],
    [new Error("wrapped", { cause: timeout.reason }), "inDoubt"],
    [new AggregateError([refused, refused]), "notDone"],
    [new AggregateError([refused, timeout.reason]), "inDoubt"],
    [new AggregateError([refused, new Error()]), undefined],
    [new Indefinite("no answer"), "inDoubt"],
    [new Unavailable("no quorum", { cause: timeout.reason }), undefined],
    [cycle, undefined],
    [null, undefined],
    ["text", undefined],
  ];
  for (const [error, outcome] of cases) assert.equal(classifyError(error), outcome, String(error));
});

test("errors with the fields of nodemailer, axios, pg, MCP and Slack", () => {
  const cases: [object, string][] = [
    [{ code: "ESOCKET", command: "CONN", syscall: "connect" }, "notDone"],
    [{ code: "ESOCKET", command: "CONN", syscall: "read" }, "inDoubt"],
    [{ code: "ETIMEDOUT", command: "CONN", message: "Greeting never received" }, "notDone"],
    [{ code: "ETIMEDOUT", command: "CONN", message: "Timeout" }, "inDoubt"],
    [{ code: "EMESSAGE", command: "DATA", responseCode: 451 }, "notDone"],
    [{ code: "EMESSAGE", command: "DATA" }, "inDoubt"],
    [{ name: "AxiosError", response: { status: 429 } }, "notDone"],
    [{ name: "AxiosError", code: "ECONNABORTED" }, "inDoubt"],
    [{ severity: "ERROR", code: "23505" }, "notDone"],
    [{ severity: "FATAL", code: "57P01" }, "inDoubt"],
    [{ code: "EMESSAGE", command: "BDAT" }, "inDoubt"],
    [{ name: "McpError", code: -32000 }, "inDoubt"],
    [{ name: "McpError", code: -32001 }, "inDoubt"],
    [{ code: "slack_webapi_platform_error", data: { error: "internal_error" } }, "inDoubt"],
    [{ code: "slack_webapi_platform_error", data: { error: "fatal_error" } }, "inDoubt"],
    [{ code: "slack_webapi_platform_error" }, "inDoubt"],
  ];
  for (const [fields, outcome] of cases) {
    assert.equal(classifyError(Object.assign(new Error(), fields)), outcome, JSON.stringify(fields));
  }
});

test("a 503 needs Retry-After", () => {
  const unavailable = (headers: object) => Object.assign(new Error(), { name: "APIError", status: 503, headers });
  assert.equal(classifyError(unavailable({})), "inDoubt");
  assert.equal(classifyError(unavailable(new Headers({ "Retry-After": "1" }))), "notDone");
});

test("classify and otherErrors change the rules, and a faulty classify means doubt", async () => {
  const fail = () => Promise.reject(new RangeError());
  assert.equal(await recorded(fail), "notDone");
  assert.equal(await recorded(fail, { classify: () => undefined }), "inDoubt");
  assert.equal(await recorded(() => openai(`${base}/500`), { classify: () => "notDone" }), "notDone");
  for (const classify of [() => "no", () => assert.fail(), fail]) {
    assert.equal(await recorded(fail, { ...UNPROVEN, classify } as Partial<Policy>), "inDoubt");
  }
});

test("a doubt inside a nested effect is also a doubt of the enclosing one", async () => {
  for (const [answer, outcome] of Object.entries({ 500: "inDoubt", 429: "notDone" })) {
    const inner = () => recorded(() => CLIENTS.fetch?.(`${base}/${answer}`), { repeat: true });
    assert.equal(await recorded(() => inner().then(() => Promise.reject(new Error("failed")))), outcome);
  }
});
