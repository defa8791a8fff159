/** The features that sidecars of older releases lack, and the client's fallbacks for them. */

import { TenureError } from "../base/errors.js";

/** The feature level that introduced each feature. Sidecars before 0.3.0 state no level, and lack detailed reports. */
const LEVELS = {
  detailedReports: 1,
  steps: 3,
  /** No voter shortens a session for a resumed stream that the client has not used, whatever relay is in between. */
  harmlessAttaches: 3,
  paths: 4,
  callReports: 4,
  costCauses: 4,
  resultTypes: 4,
  journal: 5,
  jobScope: 5,
  notices: 5,
  handOvers: 5,
  lateOutcomes: 5,
  outages: 5,
  readAhead: 5,
  elections: 6,
  stalls: 6,
  doubtfulSuccesses: 7,
  leaseCheckpoints: 7,
  expiredTerms: 7,
  streamedBudgets: 9,
};

export const LATEST_LEVEL = Math.max(...Object.values(LEVELS));

/** Returns whether the cluster had a feature when it sent `message`. */
export function supports(message: { featureLevel: number }, feature: keyof typeof LEVELS): boolean {
  return message.featureLevel >= LEVELS[feature];
}

/** A session can move to an older sidecar at any time, so a supported field may still be rejected. */
export function isUnknownField(error: unknown): boolean {
  return error instanceof TenureError && error.reason === "UNKNOWN_FIELD";
}

/** Returns the report of a run without the fields that need the feature "detailedReports". */
export function withoutDetails<Report>(report: Report): Report {
  return { ...report, inDoubt: undefined, nothingDone: undefined, delaySource: undefined };
}

/** Sends a request with its newer fields, and again without them if the sidecar does not know them. */
export function sendWithFallback<T>(send: (request: object) => Promise<T>, request: object, newer: object): Promise<T> {
  return send({ ...request, ...newer }).catch((error) =>
    isUnknownField(error) ? send(request) : Promise.reject(error),
  );
}

export function effectsNotEnabled(quotedName: string, level: number, feature: "paths" | "jobScope"): TenureError {
  return notEnabled(`effect ${quotedName}`, level, feature);
}

export function notEnabled(subject: string, level: number, feature: keyof typeof LEVELS): TenureError {
  const problem = `${subject} needs feature level ${LEVELS[feature]}, and the cluster has ${level}`;
  const message = `${problem}. \`tenure cluster upgrade\` shows how to finish the upgrade`;
  return new TenureError(message, { reason: "NOT_ENABLED_YET" });
}

export function needsLevel(level: number, subject: string): TenureError {
  const message = `nothing was done, because ${subject} needs feature level ${level} (release 0.${level}.0)`;
  return new TenureError(`${message}. Upgrade all sidecars`, { reason: "NOT_ENABLED_YET" });
}
