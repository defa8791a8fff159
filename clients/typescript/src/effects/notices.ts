/** Names what Tenure cannot judge about an effect, in the log and on the occurrence's page. */

import { supports } from "../compat/sidecars.js";
import { CallKind, CallNotice, CallState } from "../generated/tenure/v1/job_pb.js";
import type { RunContext } from "../worker/context.js";
import { quoted } from "./descriptions.js";
import { show } from "./path.js";

const TEXTS = {
  [CallNotice.MERGED]:
    "was called again with identical arguments, and the calls were merged into one. If each should happen, pass an argument that tells them apart",
  [CallNotice.OTHER_ARGUMENTS]: "has already happened with other arguments, so this call did nothing",
  [CallNotice.SKIPPED]:
    "happened in an earlier attempt, and this attempt has skipped it. If the rest of that work is missing, make the work list a step",
};
/** Of each kind, in one attempt. */
const LOGGED_MAX = 20;

export class Notices {
  readonly #keys = new Map<CallNotice, Set<string>>();

  constructor(private readonly context: RunContext) {}

  add(notice: keyof typeof TEXTS, { key, name, detail }: { key: string; name: string; detail: string }): void {
    const { message, log, callLog } = this.context;
    const keys = this.#keys.get(notice) ?? new Set();
    if (keys.has(key)) return;
    this.#keys.set(notice, keys.add(key));
    const text = `effect ${quoted(show({ name, detail }))} ${TEXTS[notice]}`;
    if (keys.size <= LOGGED_MAX) log.warn(`run ${message.runId} of ${quoted(message.job)}: ${text}`);
    if (!supports(message, "notices")) return;
    if (notice !== CallNotice.SKIPPED) {
      callLog.current.notice = notice;
      return;
    }
    const entry = callLog.start({ kind: CallKind.EFFECT, key, name, detail });
    entry.notice = notice;
    entry.state = CallState.REUSED;
    entry.end();
  }
}
