/** A step's key may be the same for several customers. Each still gets the result of their own call. */

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { after, before, type TestContext, test } from "node:test";
import { effect, type Handler, resource, step } from "../src/index.js";
import { JOB, serveJob } from "./support/occurrences.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

const CUSTOMERS = ["ann", "bob", "cy", "di"];
let jobs = 0;
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

/** No replay compares a resource, so only the order of the calls tells the customers apart. */
@resource
class Api {
  readonly #customer: string;
  readonly name: string;

  constructor(customer: string, isOpaque = false) {
    this.#customer = customer;
    this.name = isOpaque ? "" : customer;
  }

  get customer(): string {
    return this.#customer;
  }
}

function openInboxes(fails: (customer: string, count: number) => boolean) {
  const requests: string[] = [];
  const sent: string[] = [];
  function get(this: unknown, api = this as Api) {
    requests.push(api.customer);
    if (fails(api.customer, requests.filter((each) => each === api.customer).length)) throw new Error("down");
    return api.customer;
  }
  const send = effect("send", (to: string, text: string) => void sent.push(`${to} ${text}`), { key: (to) => to });
  return { requests, sent, send, fetch: step("fetch", get, { key: (_api?: Api) => "/inbox" }) };
}

async function succeed(t: TestContext, handler: Handler) {
  const { agent, name, ended } = serveJob(t, sidecar, `job-${++jobs}`, handler);
  await agent.applyJob(name, { ...JOB, attemptsMax: 30, retryInitial: "10ms", retryMax: "10ms" });
  await agent.triggerJob(name);
  assert.equal((await ended()).state, "succeeded");
}

for (const shape of ["argument", "opaque", "this"]) {
  test(`the next customer is no retry: ${shape}`, async (t) => {
    const { fetch, requests } = openInboxes((customer, count) => customer === "ann" && count === 1);
    let texts: unknown[] = [];
    await succeed(t, async () => {
      texts = [];
      for (const api of CUSTOMERS.map((each) => new Api(each, shape === "opaque"))) {
        texts.push(await (shape === "this" ? fetch.call(api) : fetch(api)).catch((error) => error));
      }
      if (texts[0] instanceof Error) throw texts[0];
    });
    assert.deepEqual([texts, requests], [CUSTOMERS, [...CUSTOMERS, "ann"]]);
  });
}

for (const isNewClient of [false, true]) {
  test(`an own retry is paid once: new client ${isNewClient}`, async (t) => {
    const { fetch, send, requests, sent } = openInboxes((_, count) => count === 1);
    await succeed(t, async (run) => {
      const api = new Api("ann");
      const text = await fetch(api).catch(() => fetch(isNewClient ? new Api("ann") : api));
      if (isNewClient || run.attempt > 1) await send("ann", text);
      assert.ok(run.attempt > 3);
    });
    assert.deepEqual([requests.length, sent], [2, ["ann ann"]]);
  });
}

for (const first of ["page", "login"]) {
  test(`a retried customer leaves the next one's pages alone, after a failed ${first}`, async (t) => {
    const requests: string[] = [];
    const get = (customer: string, path: string) => {
      assert.ok(![1, 8].includes(requests.push(customer + path)) || customer !== "ann");
      return customer;
    };
    const fetch = step("fetch", (api: Api, path: string) => get(api.customer, path), { key: (_, path) => path });
    const login = step("login", (customer: string) => get(customer, "login"));
    let owners: string[] = [];
    await succeed(t, async () => {
      const errors: unknown[] = [];
      owners = [];
      for (const customer of ["ann", "bob"]) {
        try {
          if (first === "login") await login(customer);
          for (const path of "wxyz") owners.push(await fetch(new Api(customer, true), path));
        } catch (error) {
          errors.push(error);
        }
      }
      if (errors.length) throw errors[0];
    });
    assert.equal(owners.join(""), "ann".repeat(4) + "bob".repeat(4));
    assert.equal(requests.length, new Set(requests).size + 2);
  });
}

for (let seed = 0; seed < 40; seed++) {
  test(`no customer gets another's result: seed ${seed}`, async (t) => {
    const draw = (what: string, count = 2) =>
      createHash("sha256").update(`${seed} ${what}`).digest().readUInt16BE() % count;
    const { fetch, send, sent } = openInboxes((customer, count) => count < 5 && draw(`${customer} ${count}`) > 0);
    const connect = (customer: string) => new Api(customer, draw("opaque") > 0);
    const read = (api: Api, left: number): Promise<string> =>
      left ? fetch(api).catch(() => read(draw("new") ? connect(api.customer) : api, left - 1)) : fetch(api);
    await succeed(t, async (run) => {
      const texts = new Map<string, string>();
      const errors: unknown[] = [];
      for (const [at, customer] of CUSTOMERS.entries()) {
        const use = (text: string): unknown => (draw("at once") ? send(customer, text) : texts.set(customer, text));
        await read(connect(customer), draw("tries", 3)).then(use, (error) => errors.push(error));
        assert.ok(run.attempt > draw("stops", 4) || at !== draw(`stop ${run.attempt}`, 4));
      }
      if (errors.length) throw draw("cause") || draw("at once") ? errors[0] : new Error("some have failed");
      for (const [customer, text] of texts) await send(customer, text);
    });
    assert.deepEqual(
      sent.sort(),
      CUSTOMERS.map((each) => `${each} ${each}`),
    );
  });
}
