/**
 * Reads the usage of OpenAI's and Anthropic's formats.
 *
 * Servers that imitate them count cached and reasoning tokens inside or beside the input and output, so each reading
 * is checked against the reported total. Tokens that only the total contains still count.
 */

import { checkTokens } from "./amounts.js";
import { entries, type Fields, fields } from "./json.js";

/** The usage of one model call. `input` includes all cached tokens, and `output` includes reasoning. */
export interface Usage {
  /** The model that answered, or the advisor that did this work for it. */
  model?: string;
  isAdvisor?: boolean;
  input: number;
  output: number;
  cacheRead: number;
  cacheWrite: number;
  /** The part of `cacheWrite` that is kept for an hour or more. */
  longWrite: number;
  /** Tokens that only the reported total contains. */
  unexplained: number;
  /** Audio tokens and searches, under the keys of genai-prices. */
  units: Record<string, number>;
  /** The service tier and the speed, under the keys of genai-prices. */
  context: Record<string, string>;
  /** The charge that the provider reports, in millionths of a dollar. */
  billed?: number;
}

/** Returns the model calls of a response. Throws if its usage is malformed. */
export function readUsage(answer: Fields): Usage[] {
  const usage = fields(answer.usage);
  const whole = readCall(usage, answer);
  const items = entries(answer.output);
  const searches = items.filter((item) => item.type === "web_search_call").map((item) => fields(item.action).type);
  const web = searches.filter((action) => !action || action === "search").length; // opening a page is free
  whole.units.web_searches = count(fields(usage.server_tool_use).web_search_requests) || web;
  whole.units.storage_searches = items.filter((item) => item.type === "file_search_call").length;
  // Anthropic bills a compaction and an advisor beside the counts of the message.
  const iterations = "input_tokens" in usage ? entries(usage.iterations) : [];
  const beside = iterations.filter(({ type }) => type !== "message" && type !== "fallback_message");
  const read = (each: Fields) => readCall(each, { model: each.model ?? answer.model });
  return [whole, ...beside.map((each) => ({ ...read(each), context: whole.context }))];
}

function readCall(usage: Fields, answer: Fields): Usage {
  if ((usage.prompt_tokens ?? usage.input_tokens ?? usage.total_tokens) == null) throw new Error("it has no input");
  const details = usage.prompt_tokens_details ?? usage.input_tokens_details;
  const [inputs, outputs] = [fields(details), fields(usage.completion_tokens_details ?? usage.output_tokens_details)];
  const [read, written] = [count(usage.cache_read_input_tokens), count(usage.cache_creation_input_tokens)];
  const cacheRead = count(inputs.cached_tokens || read || usage.cached_tokens || usage.prompt_cache_hit_tokens);
  const cacheWrite = count(inputs.cache_write_tokens || inputs.cache_creation_tokens || written);
  const retention = fields(usage.cache_creation ?? inputs.cache_write_tokens_details);
  const { ephemeral_1h_input_tokens: hour, ephemeral_12h_input_tokens: half, ttl_12h_tokens: ttl } = retention;
  // Anthropic's input count leaves the cache out.
  let input = count(usage.prompt_tokens ?? usage.input_tokens) + (details ? 0 : read + written);
  let output = count(usage.completion_tokens ?? usage.output_tokens);
  const [total, cached, reasoning] = [
    count(usage.total_tokens),
    cacheRead + cacheWrite,
    count(outputs.reasoning_tokens),
  ];
  let missing = total - input - output;
  if (reasoning > output || reasoning === missing || (reasoning < missing && missing !== cached)) output += reasoning;
  missing = total - input - output;
  if (missing > 0 && [cached, cacheWrite].includes(missing) && cached <= input + missing) input += missing;
  else if (cached > input) input += cached;
  const context: Record<string, string> = {};
  const tier = usage.service_tier ?? answer.service_tier;
  if (typeof tier === "string") context[tier === "batch" ? "processing" : "service_tier"] = tier;
  if (typeof usage.speed === "string") context.speed = usage.speed;
  return {
    model: typeof answer.model === "string" ? answer.model : undefined,
    isAdvisor: usage.type === "advisor_message",
    input,
    output,
    cacheRead,
    cacheWrite,
    longWrite: Math.min(count(hour) + count(half) + count(ttl), cacheWrite),
    unexplained: Math.max(total - input - output, 0),
    units: { input_audio_tokens: count(inputs.audio_tokens), output_audio_tokens: count(outputs.audio_tokens) },
    context,
    billed: count(usage.cost_in_usd_ticks) / 10_000 || undefined,
  };
}

function count(value: unknown): number {
  return checkTokens(Number(value ?? 0), "each count");
}
