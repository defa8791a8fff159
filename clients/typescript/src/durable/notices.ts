/** Names what Tenure cannot judge about a call, in the log and on the occurrence's page. */

import { quoted } from "../base/descriptions.js";
import { CallKind, CallNotice, CallState } from "../base/generated/tenure/v1/job_pb.js";
import type { RunContext } from "../jobs/context.js";
import { show } from "./facts.js";

const TEXTS = {
  [CallNotice.MERGED]:
    "was called again with identical arguments, and the calls were merged into one. If each should happen, pass an argument that tells them apart",
  [CallNotice.SKIPPED]:
    "happened in an earlier attempt, and this attempt has skipped it. If the rest of that work is missing, make the work list a step",
  [CallNotice.OTHER_PROMPT]:
    "continues its recorded turns, although its prompt has changed. If the prompt says whom or which day the loop is for, pass that as { key } to the adapter. With record: true, put it into a user message",
  [CallNotice.STATE_NOT_RESTORED]:
    "may have changed data that a replay does not restore. Return that data, or keep it in a public field of a loop's context that the handler creates. If a person or a lookup has supplied a tool's result, make the tool a step, which assigns the result of an inner effect: docs/guide/agent-loops.md#state",
};
/** What a notice is about, if not an effect. */
const SUBJECTS: Partial<Record<CallNotice, string>> = {
  [CallNotice.OTHER_PROMPT]: "agent",
  [CallNotice.STATE_NOT_RESTORED]: "call",
};
/** These notices are not about the present call, and get an entry of their own. */
const KINDS: Partial<Record<CallNotice, CallKind>> = {
  [CallNotice.SKIPPED]: CallKind.EFFECT,
  [CallNotice.OTHER_PROMPT]: CallKind.STEP,
};
/** Of each kind, in one attempt. */
const LOGGED_MAX = 20;

export class Notices {
  readonly #keys = new Map<CallNotice, Set<string>>();

  constructor(private readonly context: RunContext) {}

  /** Logs and reports a notice, once for each key. */
  add(
    notice: keyof typeof TEXTS,
    { key, name, detail, keyDefinition }: { key: string; name: string; detail: string; keyDefinition?: string },
    call = this.context.callLog.current,
  ): void {
    const { message, log, callLog } = this.context;
    const keys = this.#keys.get(notice) ?? new Set();
    if (keys.has(key)) return;
    this.#keys.set(notice, keys.add(key));
    const text = `${SUBJECTS[notice] ?? "effect"} ${quoted(show({ name, detail }))} ${TEXTS[notice]}`;
    if (keys.size <= LOGGED_MAX) log.warn(`run ${message.runId} of ${quoted(message.job)}: ${text}`);
    const kind = KINDS[notice];
    const isSeparate = kind || (call.notice && call.notice !== notice); // An entry has only one notice.
    const entry = isSeparate ? callLog.start({ kind: kind ?? call.shown.kind, key, name, detail }, call) : call;
    entry.notice = notice;
    entry.keyed = notice === CallNotice.MERGED && Boolean(keyDefinition);
    if (isSeparate) {
      entry.state = CallState.REUSED;
      entry.end();
    } else callLog.publish(entry);
    // A replay may not give this notice again, so it is sent at once, before the process can die.
    if (notice === CallNotice.STATE_NOT_RESTORED && keys.size <= LOGGED_MAX) callLog.send();
  }
}
