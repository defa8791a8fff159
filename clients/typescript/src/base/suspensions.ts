/** The two ways in which a run stops between calls without a fault: it waits for an approval, or is handed over. */

import { RunEnded } from "./errors.js";

/** The cause with which a waiting run is aborted. */
export const WAITING = "it waits for an approval";

/** The cause with which a run is aborted between two calls. */
export const HANDED_OVER = "it is handed over";

export function isWaiting(error: unknown): boolean {
  return error instanceof RunEnded && error.reason === "AWAITING_APPROVAL";
}

export function isHandedOver(error: unknown): boolean {
  return error instanceof RunEnded && error.reason === "HANDED_OVER";
}
