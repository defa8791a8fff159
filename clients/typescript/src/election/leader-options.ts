/** Checks the arguments of `agent.leader`. */

import { checkOptions, text, wrongValue } from "../base/arguments.js";
import { type Duration, toMs } from "../base/durations.js";

const NAME_BYTES_MAX = 128;
const OWNER_BYTES_MAX = 256;
const URL_BYTES_MAX = 1_024;
/** An outer space, a final "*", a "/", or an unprintable character. `(?! )` permits plain spaces inside the name. */
const FORBIDDEN_IN_NAME = /^ |[ *]$|(?! )[/\p{C}\p{Z}]/u;
const HTTP_URL = /^https?:\/\/(?!\/)[^\p{C}\p{Z}]+$/iu;

/** The options of `agent.leader`. */
export interface LeaderOptions {
  /**
   * Stops the function if it does not call `lease.heartbeat()` for this long. If it has not ended a TTL later and a
   * standby waits, the lease passes on, and only fencing protects against its writes. By default, there is no limit.
   *
   * A blocked event loop is reported for this election after a TTL, or after this time if it is longer.
   */
  heartbeatTimeout?: Duration;
  /** The responsible team or person. With one, the election's problems also reach alerts and webhooks. */
  owner?: string;
  /** An http or https link to instructions for the person on call. */
  runbookUrl?: string;
}

export interface LeaderSettings {
  /** 0 if no heartbeat is expected. */
  readonly heartbeatMs: number;
  readonly election: { owner: string; runbookUrl: string };
}

/** Returns the normalized name. It must be valid for a job too, because a switch could not name it otherwise. */
export function leaderName(given: unknown): string {
  const name = text(given, "name").normalize();
  if (name && Buffer.byteLength(name) <= NAME_BYTES_MAX && !FORBIDDEN_IN_NAME.test(name)) return name;
  const allowed = `1 to ${NAME_BYTES_MAX} bytes of printable text without "/", outer spaces, or "*" at the end`;
  throw wrongValue("name", allowed, given);
}

/** Applies the cluster's limits too. A rejected campaign would only be logged and repeated. */
export function toLeaderSettings(options: LeaderOptions): LeaderSettings {
  checkOptions(options, "leader", { heartbeatTimeout: "any", owner: "string", runbookUrl: "string" });
  const { heartbeatTimeout, owner = "", runbookUrl = "" } = options;
  const heartbeatMs = heartbeatTimeout === undefined ? undefined : toMs(heartbeatTimeout, "heartbeatTimeout");
  if (heartbeatMs === 0) throw wrongValue("heartbeatTimeout", "longer than 0", heartbeatTimeout);
  if (Buffer.byteLength(owner) > OWNER_BYTES_MAX) throw wrongValue("owner", `at most ${OWNER_BYTES_MAX} bytes`, owner);
  const isUrl = HTTP_URL.test(runbookUrl) && URL.canParse(runbookUrl);
  if (runbookUrl && (!isUrl || Buffer.byteLength(runbookUrl) > URL_BYTES_MAX)) {
    throw wrongValue("runbookUrl", `an http or https URL of at most ${URL_BYTES_MAX} bytes`, runbookUrl);
  }
  return { heartbeatMs: heartbeatMs ?? 0, election: { owner, runbookUrl } };
}
