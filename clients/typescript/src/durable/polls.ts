/** Recognizes a step's result that says "not ready", which a handler that defers for it would get forever. */

const PENDING = /^(pending|queued|waiting|running|processing|validating|finalizing|in.progress|not.ready)$/i;
const POLL =
  /^(poll.*|(check|retrieve|get|fetch)(batch|job|operation)|check|retrieve|(is|check).*(ready|done|finished|completed?)|((check|retrieve|get|fetch).*|batch|job)?status)$/i;
const ANSWERS = ["status", "processing_status", "done", "ready", "finished", "complete", "completed"];

/** Returns whether a step has polled in vain. A purchase is pending too, but has another name and a new ID. */
export function isPendingPoll(name: string, result: unknown, args: readonly unknown[] = []): boolean {
  const fields: Record<string, unknown> = Object(result);
  const answers = [result, ...ANSWERS.map((each) => fields[each])];
  const isPending = answers.some((each) => each === false || (typeof each === "string" && PENDING.test(each)));
  if (POLL.test(name.replace(/.*\.|[-_ ]/g, ""))) return isPending || result == null || answers.includes(202);
  if (!isPending) return false; // The keys of a text or a buffer are all its positions.
  const hasId = Object.keys(fields).some((each) => /id$|^name$/i.test(each));
  return !hasId || (typeof fields.id === "string" && args.includes(fields.id));
}
