/** The forms of keys and errors that older releases have stored. */

/** Below feature level 3, a doubt was stored as a permanent failure with this prefix. An upgrade keeps such records. */
const DOUBT_PREFIX = "interrupted (";

export const isMarkedAsDoubt = (error: string): boolean => error.startsWith(DOUBT_PREFIX);

/** Returns a key in the form of release 0.1.0, if the occurrence began with that form. */
export function slashKey(run: { idempotencyKey: string; slashKeys: boolean }, suffix: string): string | undefined {
  return run.slashKeys || run.idempotencyKey.includes("/") ? `${run.idempotencyKey}/${suffix}` : undefined;
}
