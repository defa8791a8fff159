/**
 * Counts each background response once, when any metered `fetch` of the process first sees its final usage.
 *
 * The reservation of the request that started it stays open until then, or until its run ends. After that, the cost goes
 * to the run that fetches the response.
 */

import { warnOnce } from "../../base/log.js";
import type { MeteredRun } from "../current.js";
import { fields } from "../providers/json.js";
import { remember } from "../providers/recent.js";
import type { ResponseReader } from "./responses.js";

/** Ends a reservation. Without the final response, it counts as unconfirmed. */
type Settle = (final?: ResponseReader) => void;

/** The open reservations of each running attempt. A key is the provider's host and the ID of a response. */
const waiting = new Map<MeteredRun["account"], Map<string, Settle>>();
/** Whether each recent response without an open reservation has been counted. */
const counted = new Map<string, boolean>();

/** Keeps a reservation open. If the run ends first, the reservation counts as unconfirmed. */
export function awaitUsage(run: MeteredRun, key: string, settle: Settle): void {
  const { account } = run;
  const reservations = waiting.get(account) ?? new Map<string, Settle>();
  const giveUp = () => settleAsUnconfirmed(run, reservations);

  // One listener serves all of the run's reservations.
  if (!waiting.has(account)) account.finished.addEventListener("abort", giveUp);
  counted.delete(key);
  reservations.set(key, settle);
  waiting.set(account, reservations);
  if (account.finished.aborted) giveUp();
}

/** Ends the reservations that are still open at the end of a run. A later fetch can still count their real cost. */
function settleAsUnconfirmed({ account, context }: MeteredRun, reservations: Map<string, Settle>): void {
  waiting.delete(account);
  if (!reservations.size) return;
  for (const [each, end] of reservations) {
    remember(counted, each, false);
    end();
  }
  const text =
    `a run of job ${context.message.job} did not fetch the final usage of a background response, so the ` +
    "reservation counts as an unconfirmed cost. The real cost can be higher, and counts when a run retrieves the response";
  warnOnce(context.log, text, text);
}

/**
 * Counts the cost of a finished background response once: by settling its open reservation, or else through `charge`,
 * which returns whether it has counted the cost. `wasStartedHere` is true if this process has started the response.
 */
export function countFinished(
  key: string,
  reader: ResponseReader,
  charge?: (wasStartedHere: boolean) => boolean,
): void {
  const usage = fields(reader.answer?.usage);
  // A cancelled response may get its usage later.
  const hasUsage = usage.input_tokens || usage.total_tokens || reader.reportedMicros;
  if (!reader.hasFullUsage || !hasUsage || counted.get(key)) return;
  const reservations = [...waiting.values()].find((each) => each.has(key));
  if (reservations) {
    reservations.get(key)?.(reader);
    reservations.delete(key);
    remember(counted, key, true);
    return;
  }

  // No reservation is open: its run has ended, or another process has started the response.
  const wasStartedHere = counted.has(key);
  const isBackground = wasStartedHere || reader.backgroundId !== undefined;
  if (!isBackground) return;
  const isCharged = charge?.(wasStartedHere);
  if (isCharged) remember(counted, key, true);
}
