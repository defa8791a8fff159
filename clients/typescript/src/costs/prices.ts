/**
 * Prices model calls, by a given price or by the data inside @pydantic/genai-prices. Nothing here uses the network.
 *
 * Costs are millionths of a dollar, so a price per million tokens is also the cost of one token.
 */

import type * as Library from "@pydantic/genai-prices";
import { checkOptions } from "../arguments.js";
import { checkDollars } from "./amounts.js";
import type { ModelRequest } from "./requests.js";
import type { Usage } from "./usage.js";

/** Dollars per million model tokens. */
export interface Price {
  input: number;
  output: number;
  /** Defaults to `input`. */
  cacheRead?: number;
  /** Defaults to 1.25 times `input`. */
  cacheWrite?: number;
  /** The price of a write that is kept for an hour or more. Defaults to twice `input`. */
  cacheWrite1h?: number;
}

let library: typeof Library | null | undefined;

export function completePrice(price: Price): Required<Price> {
  const number = "number";
  checkOptions(price, "price", {
    input: number,
    output: number,
    cacheRead: number,
    cacheWrite: number,
    cacheWrite1h: number,
  });
  const { input, output, cacheRead = input, cacheWrite = 1.25 * input } = price;
  const all = {
    input,
    output,
    cacheRead,
    cacheWrite,
    cacheWrite1h: price.cacheWrite1h ?? Math.max(2 * input, cacheWrite),
  };
  for (const [name, value] of Object.entries(all)) checkDollars(value, `price.${name}`);
  return all;
}

/** Returns the highest cost of a request, or undefined. `seller` is an API's URL or a provider's ID. */
export function highestCost(request: ModelRequest, seller: string, price?: Required<Price>): number | undefined {
  const { input, output } = request;
  if (price) return input * Math.max(...Object.values({ ...price, output: 0 })) + output * price.output;
  const listing = find(request.model, seller);
  if (!listing) return undefined;
  // An account's settings can choose any service tier, and a discount may end before the response arrives.
  const contexts = [{}, ...(listing.calculate({})?.model.price_variants ?? []).map((variant) => variant.when)];
  const times = [new Date(), new Date(Date.now() + 3_600_000)];
  const lists = contexts.flatMap((each) => times.map((time) => listing.calculate({}, each, time)?.model_price ?? {}));
  return Math.max(...lists.map((prices) => dearest(prices, input, output)));
}

/** Returns the cost of a call, or undefined if it has no price. */
export function costOf(usage: Usage, requested: string, seller: string, price?: Required<Price>): number | undefined {
  const { input, output, cacheRead, cacheWrite, longWrite, unexplained } = usage;
  const { web_searches = 0, storage_searches = 0 } = usage.units;
  const needsList = !price || usage.isAdvisor || web_searches || storage_searches;
  const listing = needsList ? (find(usage.model, seller) ?? find(requested, seller)) : undefined;
  const prices = listing?.calculate({}, usage.context)?.model_price ?? {};
  const rateOf = (key: string) => rate(prices[key], input);
  const fees =
    1_000 * (web_searches * rateOf("web_searches_kcount") + storage_searches * rateOf("storage_searches_kcount"));
  // The given price is that of the requested model, and an advisor is usually dearer.
  if (price && !(usage.isAdvisor && listing)) {
    const cache =
      cacheRead * price.cacheRead + (cacheWrite - longWrite) * price.cacheWrite + longWrite * price.cacheWrite1h;
    const rest = unexplained * Math.max(price.input, price.output) + fees;
    return (input - cacheRead - cacheWrite) * price.input + output * price.output + cache + rest;
  }
  if (usage.billed || !listing) return usage.billed;
  const counts = {
    ...usage.units,
    input_tokens: input,
    output_tokens: output,
    cache_read_tokens: cacheRead,
    cache_write_tokens: cacheWrite,
    cache_write_1h_tokens: longWrite,
    cache_audio_read_tokens: 0,
  };
  const listed = listing.calculate(counts, usage.context)?.total_price;
  // The library rejects counts that contradict each other.
  const cost = listed === undefined ? dearest(prices, input, output) + fees : listed * 1e6;
  const unlisted = longWrite * Math.max(unlistedLongWrite(prices, input) - rateOf("cache_write_mtok"), 0);
  return cost + unlisted + unexplained * Math.max(rateOf("input_mtok"), rateOf("output_mtok"));
}

/** A tier for long prompts applies to all tokens of a request. */
function rate(price: Library.ModelPrice[string], input: number): number {
  return typeof price === "object"
    ? (price.tiers.findLast((tier) => input > tier.start)?.price ?? price.base)
    : (price ?? 0);
}

/** Returns the price of a long-lived cache write if a model lists only the short-lived one, and otherwise 0. */
function unlistedLongWrite(prices: Library.ModelPrice, input: number): number {
  return prices.cache_write_mtok && !prices.cache_write_1h_mtok ? 2 * rate(prices.input_mtok, input) : 0;
}

/** Returns the cost of a request if each of its tokens is of the most expensive kind. */
function dearest(prices: Library.ModelPrice, input: number, output: number): number {
  const rates = (isOutput: boolean) =>
    Object.keys(prices)
      .filter((key) => key.endsWith("_mtok") && key.startsWith("output") === isOutput)
      .flatMap((key) => [rate(prices[key], 0), rate(prices[key], input)]);
  const inputRate = Math.max(unlistedLongWrite(prices, input), ...rates(false));
  return input * inputRate + output * Math.max(0, ...rates(true)) + 1_000 * rate(prices.requests_kcount, input);
}

function find(model: string | undefined, seller: string) {
  if (library === undefined) library = load();
  if (!library || !model) return undefined;
  const { calcPrice, findProvider } = library;
  const provider = findProvider(seller.includes("://") ? { providerApiUrl: seller } : { providerId: seller })?.id;
  const bare = model.slice(model.lastIndexOf("/") + 1);
  // The SDKs of OpenAI and Anthropic are also used for other models. OpenAI's embeddings match no provider's pattern.
  const providers = provider && !["openai", "anthropic"].includes(provider) ? [provider] : [undefined, "openai"];
  for (const [providerId, name] of providers.flatMap((id) => [[id, model] as const, [id, bare] as const])) {
    const calculate = (counts: Library.Usage, priceContext?: Library.PriceContext, timestamp?: Date) => {
      try {
        return calcPrice(counts, name, { providerId, priceContext, timestamp });
      } catch {
        return null;
      }
    };
    // An entry without token prices is billed by another unit.
    if (Object.keys(calculate({})?.model_price ?? {}).some((key) => key.endsWith("_mtok"))) return { calculate };
  }
  return undefined;
}

function load(): typeof Library | null {
  try {
    return require("@pydantic/genai-prices");
  } catch {
    return null;
  }
}
