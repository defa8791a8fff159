/**
 * Reads the usage of OpenAI's and Anthropic's formats.
 *
 * Servers that imitate them count cached and reasoning tokens inside or beside the input and output, so each reading
 * is checked against the reported total. Tokens that only the total contains still count.
 */

import { AMOUNT_MAX, checkTokens } from "../../base/amounts.js";
import { entries, type Fields, fields } from "../providers/json.js";

const MICROS_PER_TICK = 1e-4;

/** The usage of one model call. `input` includes all cached tokens, and `output` includes reasoning. */
export interface Usage {
  /** The model that answered, or the one that did this work for it. */
  model?: string;
  /** Set for the work of another model than the requested one. */
  helper?: "advisor" | "image";
  input: number;
  output: number;
  cacheRead: number;
  cacheWrite: number;
  /** The part of `cacheWrite` that is kept for an hour or more. */
  longWrite: number;
  /** Tokens that only the reported total contains. */
  unexplained: number;
  /** Audio tokens, image tokens and searches, under the keys of genai-prices. */
  units: Record<string, number>;
  /** The service tier, the speed and the region, under the keys of genai-prices. */
  context: Record<string, string>;
}

/** Returns the model calls of a response. Throws if its usage is malformed. */
export function readUsage(answer: Fields, imageModel?: string): Usage[] {
  const usage = fields(answer.usage);
  const whole = readCall(usage, answer);

  // Searches have fees. The provider's own count applies, or else the number of searches in the output.
  const items = entries(answer.output);
  const searches = items.filter((item) => item.type === "web_search_call").map((item) => fields(item.action).type);
  const web = searches.filter((action) => !action || action === "search").length; // opening a page is free
  const tools = fields(answer.tool_usage);
  const billable = fields(usage.server_tool_use).web_search_requests ?? fields(tools.web_search).num_requests;
  whole.units.web_searches = count(billable) || web;
  whole.units.storage_searches = items.filter((item) => item.type === "file_search_call").length;

  // Anthropic bills a compaction and an advisor beside the counts of the message.
  const iterations = "input_tokens" in usage ? entries(usage.iterations) : [];
  const beside = iterations.filter(({ type }) => type !== "message" && type !== "fallback_message");
  const read = (each: Fields) => readCall(each, { model: each.model ?? answer.model });
  const calls = [whole, ...beside.map((each) => ({ ...read(each), context: whole.context }))];
  const image = fields(tools.image_gen);
  return image.input_tokens || image.output_tokens ? [...calls, readImageCall(image, imageModel)] : calls;
}

/** Returns the millionths of a dollar that xAI, Perplexity, OpenRouter or another gateway charges. Never throws. */
export function reportedCost(usage: Fields): number | undefined {
  const cost =
    readMicros(usage.cost_in_usd_ticks, MICROS_PER_TICK) || readMicros(fields(usage.cost).total_cost ?? usage.cost);
  // Only OpenRouter sends `is_byok` ("bring your own key"). Its 0 means free, but another gateway's means unpriced.
  if (usage.is_byok === false) {
    const isStated = cost > 0 || usage.cost === 0;
    return isStated ? cost : undefined;
  }
  // With the caller's own key, OpenRouter's cost is only its fee. Otherwise it includes the upstream cost.
  const upstream = readMicros(fields(usage.cost_details).upstream_inference_cost);
  const isOnlyFee = usage.is_byok || upstream > cost;
  const total = isOnlyFee ? cost + upstream : cost;
  return total > 0 ? total : undefined;
}

/** Converts an amount, by default of dollars, to millionths of a dollar. Returns 0 unless the amount is positive. */
function readMicros(value: unknown, microsPerUnit = 1e6): number {
  if (typeof value !== "number" && typeof value !== "string") return 0;
  return Number(value) > 0 ? Math.min(Number(value) * microsPerUnit, AMOUNT_MAX) : 0;
}

function readImageCall(usage: Fields, model?: string): Usage {
  const call = readCall({ input_tokens: 0, ...usage }, { model });
  const units = {
    input_image_tokens: count(fields(usage.input_tokens_details).image_tokens),
    cache_image_read_tokens: count(fields(usage.cached_tokens_details).cached_image_tokens),
    output_image_tokens: count(fields(usage.output_tokens_details).image_tokens ?? call.output),
  };
  return { ...call, helper: "image", units };
}

/** Reads the counts of one call, under any of the names that providers give them. */
function readCall(usage: Fields, answer: Fields): Usage {
  if ((usage.prompt_tokens ?? usage.input_tokens ?? usage.total_tokens) == null) throw new Error("it has no input");
  const details = usage.prompt_tokens_details ?? usage.input_tokens_details;
  const inputs = fields(details);
  const outputs = fields(usage.completion_tokens_details ?? usage.output_tokens_details);
  const read = count(usage.cache_read_input_tokens);
  const written = count(usage.cache_creation_input_tokens);
  const cacheRead = count(inputs.cached_tokens || read || usage.cached_tokens || usage.prompt_cache_hit_tokens);
  const cacheWrite = count(inputs.cache_write_tokens || inputs.cache_creation_tokens || written);
  const retention = fields(usage.cache_creation ?? inputs.cache_write_tokens_details);
  const { ephemeral_1h_input_tokens: hour, ephemeral_12h_input_tokens: half, ttl_12h_tokens: ttl } = retention;

  // Anthropic's input count leaves the cache out.
  let input = count(usage.prompt_tokens ?? usage.input_tokens) + (details ? 0 : read + written);
  let output = count(usage.completion_tokens ?? usage.output_tokens);
  const total = count(usage.total_tokens);
  const cached = cacheRead + cacheWrite;
  const reasoning = count(outputs.reasoning_tokens);
  if (isReasoningBeside({ input, output, total, cached }, reasoning)) output += reasoning;
  input += countCacheBeside({ input, output, total, cached }, cacheWrite);
  return {
    model: typeof answer.model === "string" ? answer.model : undefined,
    helper: usage.type === "advisor_message" ? "advisor" : undefined,
    input,
    output,
    cacheRead,
    cacheWrite,
    longWrite: Math.min(count(hour) + count(half) + count(ttl), cacheWrite),
    unexplained: Math.max(total - input - output, 0),
    units: { input_audio_tokens: count(inputs.audio_tokens), output_audio_tokens: count(outputs.audio_tokens) },
    context: readContext(usage, answer),
  };
}

type Counts = Record<"input" | "output" | "total" | "cached", number>;

/** Returns whether the output count leaves the reasoning out. */
function isReasoningBeside({ input, output, total, cached }: Counts, reasoning: number): boolean {
  const missing = total - input - output;
  if (reasoning > output) return true; // The output is too small to include the reasoning.
  if (reasoning === missing) return true;
  const isExplainedByCache = missing === cached;
  return reasoning < missing && !isExplainedByCache;
}

/** Returns the cached tokens that the input count leaves out. */
function countCacheBeside({ input, output, total, cached }: Counts, cacheWrite: number): number {
  const missing = total - input - output;
  const isExplainedByCache = missing > 0 && [cached, cacheWrite].includes(missing);
  if (isExplainedByCache && cached <= input + missing) return missing;
  // The total shows nothing, but a cache that exceeds the input cannot be a part of it.
  return cached > input ? cached : 0;
}

function readContext(usage: Fields, answer: Fields): Usage["context"] {
  const context: Record<string, string> = {};
  const tier = usage.service_tier ?? answer.service_tier;
  if (tier === "batch") context.processing = tier;
  else if (typeof tier === "string") context.service_tier = tier;
  if (typeof usage.speed === "string") context.speed = usage.speed;
  if (typeof usage.inference_geo === "string") context.inference_geo = usage.inference_geo;
  return context;
}

function count(value: unknown): number {
  return checkTokens(Number(value ?? 0), "each count");
}
