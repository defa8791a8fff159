/** Recognizes a step's result that says "not ready", which a handler that defers for it would get forever. */

const PENDING = /^(pending|queued|waiting|running|processing|validating|finalizing|in.progress|not.ready)$/i;

/** Returns whether a result is false or a pending status. A purchase has such a status too, but with a new ID. */
export function isPendingPoll(result: unknown, args: readonly unknown[] = []): boolean {
  const fields: Record<string, unknown> = Object(result);
  const status = fields.status ?? fields.processing_status ?? result;
  if (status !== false && !(typeof status === "string" && PENDING.test(status))) return false;
  const hasId = Object.keys(fields).some((name) => /id$/i.test(name));
  return !hasId || (typeof fields.id === "string" && args.includes(fields.id));
}
