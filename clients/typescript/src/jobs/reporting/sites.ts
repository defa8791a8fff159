/** Records where the user's code has called a step or an effect. */

import { sep } from "node:path";
import { callId } from "../../base/codec/keys.js";
import { CLIENT_FOLDER, type Site } from "../../base/stacks.js";
import { Calls } from "../unawaited.js";

const SITE_DIGEST_LENGTH = 6;
const DEEP_FRAMES_MAX = 100;

/**
 * An error's own stack ends in the client, and does not reach the handler. Call this before the first `await`.
 * A replay needs `isDeep` to find the `catch` block around a call, which can be many frames away.
 */
export function captureSite(isDeep: boolean): Site {
  const site: Site = {};
  Error.captureStackTrace(site, Calls.prototype.start);
  if (!isDeep) return site;
  const { stackTraceLimit } = Error;
  site.deep = {};
  Reflect.set(Error, "stackTraceLimit", DEEP_FRAMES_MAX);
  Error.captureStackTrace(site.deep, Calls.prototype.start);
  Reflect.set(Error, "stackTraceLimit", stackTraceLimit);
  return site;
}

/** Returns "LINE.STACK": a digest of the line that has called `name`, and one of the frames since the last `await`. */
export function digestSite(name: string, site: Site | undefined): string {
  const frames = String(site?.stack).split("\n").slice(2); // without the heading and the wrapper
  const locations = listLocations(frames.filter((line) => !/at async |node:/.test(line)));
  const lineDigest = callId(`${name} ${locations[0]}`).slice(0, SITE_DIGEST_LENGTH);
  const stackDigest = callId(`${name} ${locations}`).slice(0, SITE_DIGEST_LENGTH);
  return `${lineDigest}.${stackDigest}`;
}

/** One word stands for Tenure and its callers, so that an upgrade between two attempts changes no site. */
function listLocations(frames: string[]): string[] {
  const locations: string[] = [];
  for (const frame of frames) {
    if (frame.includes(CLIENT_FOLDER)) return [...locations, "tenure"];
    locations.push(frame.slice(frame.lastIndexOf(sep) + 1));
  }
  return locations;
}
