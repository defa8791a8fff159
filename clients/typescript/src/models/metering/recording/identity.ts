/** Identifies a model request by what the model gets to see, apart from generated IDs and the system prompt's times. */

import { createHash } from "node:crypto";
import { digestParts, listClocks } from "../../loops/prompts.js";
import { listMoments } from "../../loops/times.js";
import { entries, type Fields, fields, parse } from "../../providers/json.js";

/** Frameworks put the IDs of their traces and sessions here. */
const LABELS = ["metadata", "prompt_cache_key"];
const ID_KEYS = ["id", "call_id", "tool_call_id", "tool_use_id"];
/** The ID of a part without any of these refers to content that the provider stores. */
const CONTENT_KEYS = ["content", "name", "function", "output"];

export interface Identity {
  digest: string;
  /** A digest of the system prompt's dates, or "". */
  dates: string;
  /** The system prompt's times, as in loops/times.ts. */
  clocks: string[];
  moments: string[];
  isStream: boolean;
  isBackground: boolean;
  choices: number;
}

export function identify(url: string, content: string | Buffer): Identity {
  const body = fields(parse(content.toString()));
  const isJson = Object.keys(body).length > 0;
  for (const key of LABELS) delete body[key];
  const messages = [...entries(body.messages), ...entries(body.input)];
  numberIds(messages, new Map());
  const dates: string[] = [];
  const texts: string[] = [];
  for (const key of ["system", "instructions"]) body[key] = withoutTimes(body[key], dates, texts);
  for (const each of messages) {
    if (each.role === "system" || each.role === "developer") each.content = withoutTimes(each.content, dates, texts);
  }
  return {
    digest: digest([url, isJson ? body : content.toString("hex")]),
    dates: dates.some(Boolean) ? digest(dates) : "",
    clocks: texts.flatMap(listClocks),
    moments: texts.flatMap(listMoments),
    isStream: body.stream === true,
    isBackground: body.background === true,
    choices: Number(body.n) || 1,
  };
}

/** Replaces each ID by its rank. It never enters a tool's arguments or result, where an ID is data. */
function numberIds(parts: Fields[], numbers: Map<string, number>): void {
  for (const part of parts) {
    const hasContent = part.type !== "reasoning" && CONTENT_KEYS.some((key) => key in part);
    for (const key of ID_KEYS) {
      const id = part[key];
      if (!hasContent || typeof id !== "string") continue;
      if (!numbers.has(id)) numbers.set(id, numbers.size);
      part[key] = numbers.get(id);
    }
    numberIds([...entries(part.content), ...entries(part.tool_calls)], numbers);
  }
}

/** Replaces each text of a system prompt with a digest that omits times. Collects it and its dates' digest. */
function withoutTimes(value: unknown, dates: string[], texts: string[]): unknown {
  if (Array.isArray(value))
    return entries(value).map((each) => ({ ...each, text: withoutTimes(each.text, dates, texts) }));
  if (typeof value !== "string") return value;
  const digests = digestParts({ text: value, built: "" });
  dates.push(digests.dates);
  texts.push(value);
  return digests.whole;
}

/** Uses a native hash, because each request repeats the whole conversation. */
function digest(value: unknown): string {
  return createHash("sha256").update(JSON.stringify(value, sortKeys)).digest("hex").slice(0, 32);
}

function sortKeys(_key: string, value: unknown): unknown {
  if (typeof value !== "object" || value === null || Array.isArray(value)) return value;
  return Object.fromEntries(Object.entries(value).sort(([a], [b]) => (a < b ? -1 : 1)));
}
