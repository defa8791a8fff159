/** Attaches model requests to the run that the calling code belongs to. */

import { Account } from "../jobs/account.js";
import { type CurrentRun, currentRun } from "../jobs/current.js";

/** An error inside a response with status 200. */
export interface BodyError {
  readonly error: Record<string, unknown>;
  readonly url: string;
  readonly kind: "temporary" | "rejection" | "unknown";
  /** True once a later request of the run has been answered, as after a fallback. */
  isOvertaken?: boolean;
}

/** The outcomes of one run's metered requests. */
export class RunRequests {
  answers = 0;
  /** The requests whose last try has failed, and whether each is at fault. */
  readonly failed = new Map<string, boolean>();
  /** By request, for its last try. */
  readonly bodyErrors = new Map<string, BodyError>();
  /** By URL, whether the last try of a GET has failed. That can change while its body is read. */
  readonly reads = new Map<string, () => boolean>();
  /** True after a request outside any effect that may have cost money. */
  hasUnmeteredPost = false;
}

export interface MeteredRun extends CurrentRun {
  account: Account;
  requests: RunRequests;
}

const requestsByAccount = new WeakMap<Account, RunRequests>();

export function currentMeteredRun(): MeteredRun | undefined {
  const run = currentRun.getStore();
  if (!(run?.context.costs instanceof Account)) return undefined;
  const account = run.context.costs;
  const requests = requestsByAccount.get(account) ?? new RunRequests();
  requestsByAccount.set(account, requests);
  return { ...run, account, requests };
}
