/**
 * Keeps a person from being asked to approve a call that the next attempt would not make.
 *
 * A decision is followed by a replay. If a result was not stored, that replay may come to another request, and ask again
 * forever. It may as well come to the same one. So such an attempt withholds its requests, and an uncounted attempt
 * replays as a *rehearsal*. Only the requests that both have made are filed.
 */

import { callId } from "../base/codec/keys.js";
import type { Action } from "../jobs/extensions.js";
import type { RunState } from "./state.js";

/** Returns the requests to file. If there are none, notes the withheld ones in the journal. */
export function chooseRequests({ approvals, replay }: RunState): Action[] {
  const { journal } = replay;
  const requests = [...approvals.requests.values()];
  if (!requests.length || !replay.whyUnreplayable || !replay.isOn) return requests;
  // The requests that the last attempt has withheld, and that this one has made again.
  const rehearsed = requests.filter((each) => journal.lastPage?.withheld?.includes(callId(each.key)));
  if (!rehearsed.length) {
    journal.withheld = requests.map((each) => callId(each.key));
    journal.needsSaving = true;
  }
  return rehearsed;
}

/** Returns whether this attempt has withheld its requests, and was not itself a rehearsal. */
export function needsRehearsal({ replay: { journal } }: RunState): boolean {
  return journal.withheld.length > 0 && !journal.lastPage?.withheld?.length;
}

export function explainWithheld({ approvals, replay }: RunState): string {
  const [first] = approvals.requests.values();
  const problem = `nobody was asked to approve ${first?.function}, because a replay may not come to the same request`;
  return `${problem}: ${replay.whyUnreplayable}. Return plain data or a reference, and then retry the occurrence`;
}
