/** Describes a user's error for a call report or the log. Nothing here throws, whatever the error's properties do. */

import { resolve, sep } from "node:path";
import { describe, shorten } from "./descriptions.js";
import { TenureError } from "./errors.js";

const STACK_BYTES_MAX = 8_192;
const LINE_BYTES_MAX = 1_024;
const MESSAGE_LINES_MAX = 5;
const CAUSES_MAX = 100;
const LOGGED_CAUSES_MAX = 16;
export const CLIENT_FOLDER = resolve(__dirname, "..") + sep;
const INTERNAL = [CLIENT_FOLDER, "node:internal/", "node:async_hooks", "@opentelemetry", "(<anonymous>)"];
const FRAME = /^\s+at /;

/** The stack from which the user's code has called a step or an effect. */
export interface Site {
  stack?: string;
  /** The same stack with more frames than Node keeps by default. */
  deep?: Site;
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

/** Returns an error's lines without Tenure's frames, unless it arose there unexpectedly, as a bug of the client would. */
function listLoggedLines(error: unknown): string[] {
  const lines = (error instanceof Error && error.stack ? error.stack : describe(error)).split("\n");
  const origin = lines.find((line) => FRAME.test(line) && !/node:|\(<anonymous>\)|@bufbuild|@grpc/.test(line));
  if (origin?.includes(CLIENT_FOLDER) && !(error instanceof TenureError)) return lines;
  return lines.filter((line) => !isInternalFrame(line));
}

/**
 * Returns an error and its causes for the log, with whole messages and each of the user's frames once.
 * The text cannot start a line or control the terminal.
 */
export function withStack(error: unknown, sites: Site[] = []): string {
  try {
    // A cause that is not an error may be a request, with its credentials.
    const causes = listCauses(error)
      .slice(1, LOGGED_CAUSES_MAX)
      .filter((each) => each instanceof Error);
    const lines = [
      ...listLoggedLines(error),
      ...causes.map(listLoggedLines).flatMap(([first, ...rest]) => [`Caused by: ${first}`, ...rest]),
      ...tidy(sites.flatMap(({ stack = "" }) => stack.split("\n").slice(1))),
    ];
    const seen = new Set<string>();
    const distinct = lines.filter((line) => {
      // A call and its `await` differ only in the column.
      const place = FRAME.test(line) && line.replace("at async ", "at ").replace(/:\d+\)?$/, "");
      return !place || (!seen.has(place) && seen.add(place));
    });
    return distinct.map((line) => line.replace(/\p{Cc}/gu, " ")).join("\n  ");
  } catch {
    return "an error that cannot be shown";
  }
}
