/** The actor and the reason that the audit log shows for a change. */

import { userInfo } from "node:os";

export interface ChangeOptions {
  /** The name in the audit log. Defaults to the user of the process. */
  actor?: string;
  reason?: string;
  signal?: AbortSignal;
}

export const CHANGE_OPTIONS = { actor: "string", reason: "string", signal: "signal" } as const;

export function audit(options: ChangeOptions, verb: string): { actor: string; reason: string } {
  return { actor: options.actor ?? defaultActor(), reason: options.reason ?? `${verb} by a program` };
}

export function defaultActor(): string {
  try {
    return userInfo().username;
  } catch {
    return "unknown"; // In a container, the user ID may have no name.
  }
}
