/** Describes a user's error for a call report. No function here throws, whatever the error's properties do. */

import { resolve, sep } from "node:path";
import { callId } from "../../base/codec/keys.js";
import { shorten } from "../../base/descriptions.js";
import { Calls } from "../unawaited.js";

const STACK_BYTES_MAX = 8_192;
const LINE_BYTES_MAX = 1_024;
const MESSAGE_LINES_MAX = 5;
const CAUSES_MAX = 100;
const SITE_DIGEST_LENGTH = 6;
const CLIENT_FOLDER = resolve(__dirname, "../..") + sep;
const INTERNAL = [CLIENT_FOLDER, "node:internal/", "node:async_hooks", "(<anonymous>)"];
const FRAME = /^\s+at /;

/** The stack from which the user's code has called a step or an effect. */
export interface Site {
  stack?: string;
}

/** An error's own stack ends in the client, and does not reach the handler. Call this before the first `await`. */
export function captureSite(): Site {
  const site = {};
  Error.captureStackTrace(site, Calls.prototype.start);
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

/** Returns an error, the members of an `AggregateError` and their causes, outermost first. */
export function listCauses(error: unknown): unknown[] {
  const found = new Set([error]);
  try {
    for (const each of found) {
      const { cause, lastError } = Object(each); // The AI SDK keeps the error of its last try in `lastError`.
      const linked = [cause, lastError, ...(each instanceof AggregateError ? each.errors : [])];
      for (const other of linked) if (other != null && found.size < CAUSES_MAX) found.add(other);
    }
  } catch {}
  return [...found];
}

/** Returns the first lines of an error's message, and all of its frames. */
function listStackLines(error: Error, heading: string): string[] {
  const lines = (heading + String(error.stack)).split("\n");
  return lines.filter((line, at) => at < MESSAGE_LINES_MAX || FRAME.test(line));
}

function isInternalFrame(line: string): boolean {
  return FRAME.test(line) && INTERNAL.some((path) => line.includes(path));
}

function tidy(lines: string[]): string[] {
  return lines.filter((line) => !isInternalFrame(line)).map((line) => shorten(line, LINE_BYTES_MAX));
}

/** Joins the lines. If they are too long, the last frames of libraries go first. */
function fit(lines: string[], bytesMax: number): string {
  let excess = Buffer.byteLength(lines.join("\n")) - bytesMax;
  const kept: string[] = [];
  for (const line of [...lines].reverse()) {
    if (excess > 0 && FRAME.test(line) && line.includes("node_modules")) excess -= Buffer.byteLength(line) + 1;
    else kept.unshift(line);
  }
  return shorten(kept.join("\n"), bytesMax);
}

/** Returns the stacks of an error and its causes, and then the `sites` that have led to it, without Tenure's frames. */
export function formatStack(error: unknown, sites: Site[]): string {
  try {
    const errors = listCauses(error).filter((each) => each instanceof Error);
    const errorLines = errors.flatMap((each, at) => listStackLines(each, at === 0 ? "" : "Caused by: "));
    const siteLines = sites.flatMap(({ stack = "" }) => stack.split("\n").slice(1));
    const callers = shorten(tidy(siteLines).join("\n"), STACK_BYTES_MAX / 2);
    const stacks = fit(tidy(errorLines), STACK_BYTES_MAX - Buffer.byteLength(callers) - 1);
    return [stacks, callers].filter(Boolean).join("\n");
  } catch {
    return "";
  }
}
