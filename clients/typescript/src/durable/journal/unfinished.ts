/** The journal's facts about failed and waiting calls, for the rule Dropped effect of decisions.ts. */

import { type Entry, hasFailed } from "./entries.js";
import type { Journal } from "./journal.js";

/** In a row. */
const FALLBACKS_MAX = 10;

/** Records how the attempt leaves its calls. `asked` tells for each waiting call's id whether it has job scope. */
export function noteUnfinished(journal: Journal, uncaught: Set<Entry>, asked: Map<string, boolean | undefined>): void {
  const own = journal.listOwn();
  const succeeded = findSucceeded(own);
  // A bound error is thrown again, so only the others can take the next attempt to another branch.
  const retried = own.filter((each) => hasFailed(each) && !each.bound && !succeeded.has(each.group));
  for (const entry of own) {
    if (asked.has(entry.call)) {
      entry.asked_token = entry.token;
      entry.job_scope = asked.get(entry.call) ?? false;
    } else if (hasFailed(entry) || entry.outcome === "retry") {
      // An inner call whose error has ended its enclosing call is already marked for a retry.
      entry.uncaught = uncaught.has(entry);
      const before = retried.slice(-FALLBACKS_MAX).filter((each) => entry.uncaught && each.ended < entry.started);
      entry.after_errors = before.map((each) => each.group).join("/");
    } else continue;
    journal.amend(entry);
  }
}

/** Returns the ids of the calls that followed the error of a call which has since succeeded. */
export function findNeedlessFallbacks(journal: Journal): string[] {
  const entries = [...journal.entries.values()];
  const succeeded = findSucceeded(entries);
  const needless = entries.filter((each) => each.after_errors.split("/").some((group) => succeeded.has(group)));
  return needless.map((each) => each.call);
}

function findSucceeded(entries: Entry[]): Set<string> {
  return new Set(entries.filter((each) => each.outcome === "result").map((each) => each.group));
}
