/** The forms of keys and errors that older releases have stored. */

/** A cluster below feature level 3 stores a doubt as a permanent failure. Clients recognize it by this prefix. */
const DOUBT_PREFIX = "interrupted (";

export const markAsDoubt = (error: string): string => `${DOUBT_PREFIX}${error})`;
export const isMarkedAsDoubt = (error: string): boolean => error.startsWith(DOUBT_PREFIX);

/** Returns a key in the form of release 0.1.0, if the occurrence began with that form. */
export function slashKey(run: { idempotencyKey: string; slashKeys: boolean }, suffix: string): string | undefined {
  return run.slashKeys || run.idempotencyKey.includes("/") ? `${run.idempotencyKey}/${suffix}` : undefined;
}
