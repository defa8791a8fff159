/** The defaults that a sidecar gives a job's omitted options. */

import type { AppliedOptions } from "./options.js";

export const HOUR_MS = 3_600_000;
export const DEFAULTS: AppliedOptions = {
  ...{ zone: "UTC", dstPolicy: "vixie", misfirePolicy: "latest", catchUpWindow: HOUR_MS, mode: "live" },
  ...{ overlapPolicy: "skip", bufferMax: 100, concurrentMax: 1, historyCount: 100, historyAge: 720 * HOUR_MS },
  ...{ runTimeout: HOUR_MS, interruptGrace: 10_000, delivery: "at_least_once", onHolderLoss: "retry", attemptsMax: 3 },
  ...{ retryInitial: 1_000, retryMax: 60_000, retryMultiplierPercent: 200, retryJitterPercent: 20 },
  ...{ retryOnFailure: true, retryOnTimeout: true, labels: {}, selector: {} },
};

export function fillDefaults(given: AppliedOptions): AppliedOptions {
  const startingDeadline = Math.max(HOUR_MS, Number(given.catchUpWindow ?? 0));
  const once = given.delivery === "at_most_once" && ({ attemptsMax: 1, onHolderLoss: "hold_for_person" } as const);
  const retryMax = Math.max(60_000, Number(given.retryInitial ?? 0));
  return { ...DEFAULTS, startingDeadline, retryMax, ...once, ...given };
}
