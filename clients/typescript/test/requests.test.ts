import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { effect } from "../src/index.js";
import { outcome, startMailServer } from "./support/occurrences.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const OTHERS: Record<string, (url: string) => Promise<unknown>> = {
  "a read": (url) => fetch(url),
  "a login": (url) => fetch(`${url}/oauth/token`, { method: "POST" }),
  "an export of spans": (url) =>
    fetch(`${url}/v1/traces`, { method: "POST", headers: { "User-Agent": "OTel-OTLP-Exporter/1" } }),
};

describe("the requests of an effect", { concurrency: 4 }, () => {
  for (const [name, other] of Object.entries(OTHERS)) {
    test(`${name} confirms no write`, async (t) => {
      const { url, post } = await startMailServer(t, { refund: [504] });
      const refund = effect("refund", () =>
        post("refund")
          .then(() => other(url))
          .then(() => "done"),
      );
      assert.equal(await outcome(t, sidecar, refund), "held");
    });

    test(`${name} hides no rejection`, async (t) => {
      const { url, send, accepted } = await startMailServer(t, { refund: [429] });
      const refund = effect("refund", () => other(url).then(() => send("refund")), { oneWrite: true });
      assert.deepEqual([await outcome(t, sidecar, refund), accepted.filter(Boolean)], ["succeeded", ["refund"]]);
    });
  }

  for (const ending of ["returns", "throws"]) {
    test(`an effect that ${ending} after a POST to /token and a rejection is held`, async (t) => {
      const { url, post, send, accepted } = await startMailServer(t, { refund: [429] });
      const act = async () => {
        await fetch(`${url}/token`, { method: "POST", body: "mint" });
        await (ending === "throws" ? send : post)("refund");
      };
      assert.deepEqual(
        [await outcome(t, sidecar, effect("act", act, { oneWrite: true })), accepted],
        ["held", ["mint"]],
      );
    });
  }

  for (const [next, expected] of Object.entries({ refund: "succeeded", "another write": "held" })) {
    test(`a lost refund and then ${next} is ${expected}`, async (t) => {
      const { url } = await startMailServer(t, { refund: ["reset"] });
      const send = (body: string) => fetch(url, { method: "POST", body, headers: { "Idempotency-Key": body } });
      const refund = effect("refund", () => send("refund").catch(() => send(next)));
      assert.equal(await outcome(t, sidecar, refund), expected);
    });
  }
});
