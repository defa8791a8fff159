/** Replicas that get real signals while their calls are running. */

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { deploy } from "./support/deployments.js";
import { settle } from "./support/occurrences.js";
import { ACTIONS, ANSWER, startShop } from "./support/shop.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;

before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

/** Starts a replica, and stops it while it waits for the answer to `name`. Returns its log. */
async function stopDuring(
  { start, receiver }: Awaited<ReturnType<typeof deploy>>,
  name: string,
  options = {},
  status = 200,
) {
  const replica = start(options);
  await receiver.gets(name);
  await replica.stop();
  receiver.answer(name, status);
  await replica.exits();
  return replica.output;
}

describe("a stopping replica", { concurrency: 4 }, () => {
  test("lets an effect outlast the default deadline", async (t) => {
    const { start, receiver, result } = await deploy(t, sidecar, "effects", ["a"]);
    const first = start({ finishTimeout: null });
    await receiver.gets("a");
    await first.stop();
    await first.says(/delays the shutdown/);
    receiver.answer("a");
    await first.exits();
    assert.match(first.output, /is handed over/);
    assert.deepEqual(receiver.got, ["a"]);
    start();
    assert.deepEqual([await result(), receiver.got.join("")], ["a!,b!,c!", "abc"]);
  });

  for (const finishTimeout of [null, "10m"]) {
    test(`lets a short run finish with finishTimeout ${finishTimeout}`, async (t) => {
      const job = await deploy(t, sidecar, "effects", ["a"]);
      assert.doesNotMatch(await stopDuring(job, "a", { finishTimeout }), /is handed over/);
      assert.deepEqual([job.receiver.got.join(""), await job.outcome()], ["abc", "succeeded"]);
    });

    test(`hands over before its sidecar stops, with finishTimeout ${finishTimeout}`, async (t) => {
      const own = await startSidecar({ drain_timeout_ms: 14_000 });
      t.after(() => own.stop());
      const { start, receiver } = await deploy(t, own, "effects", ["a"]);
      const first = start({ finishTimeout });
      await receiver.gets("a");
      own.signal("SIGTERM");
      await first.stop();
      await first.says(/handing over/);
      receiver.answer("a");
      await first.exits();
      assert.match(first.output, /is handed over \(/);
      assert.deepEqual(receiver.got, ["a"]);
    });
  }

  for (const [finishTimeout, sent] of [
    [null, "ab"],
    ["41s", "ab"],
    ["10m", "abc"],
  ]) {
    test(`starts a long effect only if it fits finishTimeout ${finishTimeout}`, async (t) => {
      const job = await deploy(t, sidecar, "slow", ["a"]);
      await stopDuring(job, "a", { finishTimeout });
      assert.equal(job.receiver.got.join(""), sent);
      job.start();
      assert.deepEqual([await job.outcome(), job.receiver.got.join("")], ["succeeded", "abc"]);
    });
  }

  for (const handler of ["effects", "catching"]) {
    test(`hands over at each deploy without using an attempt: ${handler}`, async (t) => {
      const job = await deploy(t, sidecar, handler, ["a", "b", "c"]);
      for (const sent of ["a", "ab", "abc"]) {
        await stopDuring(job, sent.slice(-1));
        assert.equal(job.receiver.got.join(""), sent);
      }
      assert.equal(await job.outcome(), "succeeded");
    });
  }

  for (const [what, handler, status, first, all] of [
    ["finishes the calls inside an effect", "nested", 200, "abc", "abcd"],
    ["keeps the error that has led to a fallback", "fallback", 400, "a", "ab"],
  ] as const) {
    test(what, async (t) => {
      const job = await deploy(t, sidecar, handler, ["a"]);
      await stopDuring(job, "a", {}, status);
      assert.equal(job.receiver.got.join(""), first);
      job.start();
      assert.deepEqual([await job.outcome(), job.receiver.got.join("")], ["succeeded", all]);
    });
  }

  test("waits for the step of another task", async (t) => {
    const { job, start, receiver, outcome } = await deploy(t, sidecar, "parallel", ["a", "c"]);
    const first = start();
    await Promise.all([receiver.gets("a"), receiver.gets("c")]);
    await first.stop();
    receiver.answer("a");
    assert.match(await sidecar.cli("explain", job), /running/i);
    receiver.answer("c");
    await first.exits();
    assert.deepEqual(receiver.got.toSorted(), ["a", "c"]);
    start();
    assert.deepEqual([await outcome(), receiver.got.toSorted().join("")], ["succeeded", "abcd"]);
  });

  for (const [handler, delivery] of [["onlySteps"], ["unstored"], ["mutating"], ["effects", "at_most_once"]] as const) {
    test(`finishes a run that must not be replayed: ${delivery ?? handler}`, async (t) => {
      const job = await deploy(t, sidecar, handler, ["a"], delivery && { delivery });
      await stopDuring(job, "a");
      assert.deepEqual([job.receiver.got.join(""), await job.outcome()], ["abc", "succeeded"]);
    });
  }

  for (const finishTimeout of [null, "100ms"]) {
    test(`cancels an effect after ${finishTimeout ? "finishTimeout" : "a second signal"}`, async (t) => {
      const { start, receiver, outcome } = await deploy(t, sidecar, "effects", ["a"]);
      const first = start({ finishTimeout });
      await receiver.gets("a");
      await first.stop();
      if (!finishTimeout) await first.says(/accepts a second stop/).then(() => first.child.kill("SIGTERM"));
      await first.exits();
      start();
      assert.deepEqual([await outcome(), receiver.got, receiver.cancelled], ["held", ["a"], ["a"]]);
    });
  }

  test("is followed by a hold if a half-done item leaves the list, even two deploys later", async (t) => {
    const job = await deploy(t, sidecar, "list", ["a", "next"]);
    job.receiver.list = "a";
    await stopDuring(job, "a");
    job.receiver.list = "";
    await stopDuring(job, "next");
    const last = job.start();
    assert.equal(await job.outcome(), "held");
    await last.says(/handed over before send \(A\).* effect send \(a\)/);
    await settle(t, sidecar, job.job, "new-path");
    await job.result();
    assert.equal(job.receiver.got.join(" "), "a next last");
  });

  test("needs nobody if a finished item leaves a list that is a step", async (t) => {
    const job = await deploy(t, sidecar, "storedList", ["A"]);
    job.receiver.list = "ab";
    await stopDuring(job, "A");
    job.receiver.list = "b";
    job.start();
    assert.deepEqual([await job.outcome(), job.receiver.got.join("")], ["succeeded", "aAbB"]);
  });

  for (const handler of ["generated", "streamed"]) {
    for (const script of [[ACTIONS], [["unknown"], ACTIONS]]) {
      test(`hands a ${handler} loop over before ${script.length > 1 ? "a turn" : "its tools"}`, async (t) => {
        const shop = await startShop(t, script);
        const job = await deploy(t, sidecar, handler, ["model"]);
        assert.match(await stopDuring(job, "model", { shop: shop.url }), /is handed over \(/);
        assert.deepEqual([shop.paid, shop.done], [[0], []]);
        job.start({ shop: shop.url });
        assert.deepEqual(
          [await job.result(), shop.paid.length, shop.done.sort()],
          [ANSWER, script.length + 1, ACTIONS],
        );
      });
    }
  }

  test("stores a recorded stream before it hands over", async (t) => {
    const shop = await startShop(t, []);
    const job = await deploy(t, sidecar, "recorded", ["model"]);
    assert.match(await stopDuring(job, "model", { shop: shop.url }), /is handed over \(/);
    assert.equal(shop.paid.length, 1);
    job.start({ shop: shop.url });
    assert.deepEqual([await job.outcome(), job.receiver.got], ["succeeded", ["model", "a", "model", "b"]]);
  });
});
