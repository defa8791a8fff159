/** Estimates the model tokens of a stream's output, which count if its usage never arrives. */

import type { Fields } from "../providers/json.js";

/** For a body that cannot be read until it is whole. */
export const BYTES_PER_TOKEN = 3;
/**
 * Each match stands for a token. Tokenizers keep longer words whole, so this errs on the high side for ordinary text.
 * Events are read as Latin-1, in which only the first byte of a character counts.
 */
const TOKEN = /[A-Za-z]{1,5}|[0-9]{1,3}|[^ \x80-\xbf]| {2,8}/g;
/** The fields that lead to new output, or hold it, in the events of OpenAI and Anthropic. */
const OUTPUT_KEYS = new Set([
  ...["choices", "delta", "content", "tool_calls", "function", "function_call"],
  ...["text", "thinking", "reasoning", "reasoning_content", "refusal", "completion", "arguments", "partial_json"],
]);

/** Returns the model tokens of the text, the reasoning and the tools' arguments that an event adds. */
export function estimateOutput(event: Fields): number {
  if (String(event.type).endsWith(".done")) return 0; // OpenAI repeats the whole text.
  let tokens = 0;
  const pending: unknown[] = [event];
  for (const value of pending) {
    if (typeof value === "string" && value) tokens += value.match(TOKEN)?.length ?? 1;
    if (typeof value !== "object" || value === null) continue;
    for (const key of Object.keys(value)) {
      if (Array.isArray(value) || OUTPUT_KEYS.has(key)) pending.push((value as Fields)[key]);
    }
  }
  return tokens;
}
