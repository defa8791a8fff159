/**
 * Prices model calls, by a given price or by the data inside @pydantic/genai-prices. Nothing here uses the network.
 *
 * Costs are millionths of a dollar, so a price per million tokens is also the cost of one token.
 *
 * A *listing* is a model's entry in that data. A *helper* is a second model that works for the requested one. The
 * data's keys end in "_mtok" for a price per million tokens, and in "_kcount" for one per thousand uses.
 */

import type * as Library from "@pydantic/genai-prices";
import { checkDollars } from "../../base/amounts.js";
import { checkOptions, entries, invalid, wrongValue } from "../../base/arguments.js";
import { isPlain } from "./fees.js";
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

/** The source of the prices for one request. */
export interface Pricing {
  /** An API's URL or a provider's ID. */
  seller: string;
  price?: Required<Price>;
  /** Maps the names of deployments and routers to listed models. */
  models?: ReadonlyMap<string, string>;
}

/** The price of the image tool if its model is not named or not listed. */
const IMAGE_MODEL = "gpt-image-2";
/** A router's suffix, as in "openai/gpt-4o-mini:online". */
const VARIANT = /(?<=^[^:]+\/[^:]+):[a-z][a-z:-]*$/;
/** Anthropic's surcharge on all model tokens for inference in the United States. */
const US_FACTOR = 1.1;
const FEES = { web_searches: "web_search", storage_searches: "file_search" };

let library: typeof Library | null | undefined;

/** Checks a user's price, and fills in the default rates of the cache. */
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

export function checkModels(models: unknown, seller = "openai"): Map<string, string> {
  const pairs = entries(models, "models").map(([name, model]) => {
    if (typeof model !== "string" || !model || !name) {
      throw wrongValue("models", 'an object that maps names to models, such as { "prod-chat": "gpt-4o" }', models);
    }
    if (findMapped(model, seller)) return [name, model] as const;
    const problem = `models maps ${JSON.stringify(name)} to ${JSON.stringify(model)}, which is not in the price list`;
    const remedy =
      "Check its spelling, name its provider, install or upgrade @pydantic/genai-prices, or pass price instead";
    throw invalid("models", `${problem}. ${remedy}`);
  });
  return new Map(pairs);
}

/** Returns the highest cost of a request's model tokens, or undefined if they have no price. */
export function highestCost(request: ModelRequest, pricing: Pricing): number | undefined {
  const { input, output } = request;
  const { price } = pricing;
  if (price) {
    const inputRate = Math.max(price.input, price.cacheRead, price.cacheWrite, price.cacheWrite1h);
    return input * inputRate + output * price.output;
  }
  const listing = lookUp(request.model, pricing);
  if (!listing) return undefined;
  // An account's settings can choose any service tier, and a discount may end before the response arrives.
  const variants = listing.calculate({})?.model.price_variants ?? [];
  const contexts = [{}, ...variants.map((variant) => variant.when)];
  const times = [new Date(), new Date(Date.now() + 3_600_000)];
  const lists = contexts.flatMap((each) => times.map((time) => listing.calculate({}, each, time)?.model_price ?? {}));
  return Math.max(...lists.map((prices) => costAtHighestRates(prices, input, output)));
}

/** Returns the cost of a call, or undefined if it has no price. Adds what that cost leaves out to `unpriced`. */
export function costOf(usage: Usage, requested: string, pricing: Pricing, unpriced: string[] = []): number | undefined {
  const { helper, context } = usage;
  const fallback = helper === "image" ? IMAGE_MODEL : requested;
  const exactListing = lookUp(usage.model, pricing);
  const listing = exactListing ?? lookUp(fallback, pricing);
  // The user's price is for the requested model. A helper usually costs more, so its listed price applies.
  const price = helper && listing ? undefined : pricing.price;

  // Name what the price may not cover: an unlisted helper, a router's variant, and a tier, speed or region.
  if (helper && !exactListing)
    unpriced.push(`the ${helper} model ${usage.model ?? "(unnamed)"}, priced as ${fallback},`);
  const suffix = VARIANT.exec(requested)?.[0];
  if (suffix && ![":free", ":latest"].includes(suffix)) unpriced.push(`the model variant ${suffix}`);
  const listed = listing?.calculate({}, context);
  const listedTiers = price ? [] : (listed?.model.price_variants ?? []);
  const isUs = context.inference_geo === "us";
  for (const [key, value] of listPaidOptions(context)) {
    const isListed = listedTiers.some(({ when }) => when[key] === value);
    if (!isListed) unpriced.push(`${key} ${JSON.stringify(value)}`);
  }

  const fees = feesOf(usage, listed?.model_price ?? {}, unpriced);
  const factor = isUs ? US_FACTOR : 1;
  if (price) return costAtUsersPrice(usage, price) * factor + fees;
  if (listing) return costAtListedPrice(usage, listing) * factor + fees;
  return undefined;
}

/** Returns the tier, speed and region that may cost extra, except the region that `US_FACTOR` covers. */
function listPaidOptions(context: Usage["context"]): [string, string][] {
  const isUs = (key: string, value: string) => key === "inference_geo" && value === "us";
  return Object.entries(context).filter(([key, value]) => !isUs(key, value) && !isPlain(value));
}

/** Returns the fees of a call's searches. Adds the tools whose fee is not listed to `unpriced`. */
function feesOf(usage: Usage, prices: Library.ModelPrice, unpriced: string[]): number {
  let fees = 0;
  for (const [unit, tool] of Object.entries(FEES)) {
    const uses = usage.units[unit] ?? 0;
    const fee = prices[`${unit}_kcount`];
    if (uses && fee === undefined) unpriced.push(`the tool ${tool}`);
    // The fee is in dollars for 1,000 searches.
    fees += 1_000 * uses * rate(fee, usage.input);
  }
  return fees;
}

/** Returns the cost of a call's model tokens at the user's own price. */
function costAtUsersPrice(usage: Usage, price: Required<Price>): number {
  const { input, output, cacheRead, cacheWrite, longWrite, unexplained } = usage;
  const cache =
    cacheRead * price.cacheRead + (cacheWrite - longWrite) * price.cacheWrite + longWrite * price.cacheWrite1h;
  // Tokens that only the total contains may be input or output, so the higher price applies.
  const rest = unexplained * Math.max(price.input, price.output);
  return (input - cacheRead - cacheWrite) * price.input + output * price.output + cache + rest;
}

/** Returns the cost of a call's model tokens at the listed prices, without the fees of its searches. */
function costAtListedPrice(usage: Usage, listing: NonNullable<ReturnType<typeof findListing>>): number {
  const { input, output, cacheRead, cacheWrite, longWrite, unexplained } = usage;
  const prices = listing.calculate({}, usage.context)?.model_price ?? {};
  const rateOf = (key: string) => rate(prices[key], input);
  const counts = {
    ...Object.fromEntries(Object.entries(usage.units).filter(([unit]) => !(unit in FEES))),
    input_tokens: input,
    output_tokens: output,
    cache_read_tokens: cacheRead,
    cache_write_tokens: cacheWrite,
    cache_write_1h_tokens: longWrite,
    cache_audio_read_tokens: 0,
  };
  const listed = listing.calculate(counts, usage.context)?.total_price;
  // The library rejects counts that contradict each other.
  const cost = listed === undefined ? costAtHighestRates(prices, input, output) : listed * 1e6;
  // If the list has priced long-lived cache writes as short-lived ones, add the difference.
  const unlisted = longWrite * Math.max(unlistedLongWrite(prices, input) - rateOf("cache_write_mtok"), 0);
  return cost + unlisted + unexplained * Math.max(rateOf("input_mtok"), rateOf("output_mtok"));
}

/**
 * Returns a listed price for a prompt of `input` tokens. A tier for long prompts applies to all tokens of a request.
 */
function rate(price: Library.ModelPrice[string], input: number): number {
  if (typeof price !== "object") return price ?? 0;
  const tier = price.tiers.findLast((each) => input > each.start);
  return tier?.price ?? price.base;
}

/** Returns the price of a long-lived cache write if a model lists only the short-lived one, and otherwise 0. */
function unlistedLongWrite(prices: Library.ModelPrice, input: number): number {
  return prices.cache_write_mtok && !prices.cache_write_1h_mtok ? 2 * rate(prices.input_mtok, input) : 0;
}

/** Returns the cost of a request if each of its tokens is of the most expensive kind. */
function costAtHighestRates(prices: Library.ModelPrice, input: number, output: number): number {
  const tokenKeys = Object.keys(prices).filter((key) => key.endsWith("_mtok"));
  // `input` is only a bound, so both the base price and that of its tier can apply.
  const ratesOf = (key: string) => [rate(prices[key], 0), rate(prices[key], input)];
  const inputRates = tokenKeys.filter((key) => !key.startsWith("output")).flatMap(ratesOf);
  const outputRates = tokenKeys.filter((key) => key.startsWith("output")).flatMap(ratesOf);
  const inputMicros = input * Math.max(unlistedLongWrite(prices, input), ...inputRates);
  const outputMicros = output * Math.max(0, ...outputRates);
  const requestFeeMicros = 1_000 * rate(prices.requests_kcount, input);
  return inputMicros + outputMicros + requestFeeMicros;
}

/** Finds a model's listing: by the user's mapping, by its exact name, or without a router's suffix. */
function lookUp(model: string | undefined, { seller, models }: Pricing) {
  if (!model) return undefined;
  const base = model.replace(VARIANT, "");
  const mapped = models?.get(model) ?? models?.get(base);
  if (mapped) return findMapped(mapped, seller);
  const exact = findListing(model, seller);
  if (exact) return exact;
  const isPaidVariant = base !== model && !model.includes(":free");
  return isPaidVariant ? findListing(base, seller) : undefined;
}

/** Finds the listing of a mapped model, which may be named as its maker does, and not as its reseller does. */
function findMapped(model: string, seller: string) {
  return findListing(model, seller) ?? findListing(model, "openai");
}

/** Returns a calculator for the model's listed prices, trying its name with and without the "vendor/" prefix. */
function findListing(model: string, seller: string) {
  if (library === undefined) library = load();
  if (!library) return undefined;
  const { calcPrice, findProvider } = library;
  const provider = findProvider(seller.includes("://") ? { providerApiUrl: seller } : { providerId: seller })?.id;
  for (const { providerId, name } of listCandidates(model, provider)) {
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

/** Returns where a model may be listed. Without a `providerId`, the library goes by the model's name. */
function listCandidates(model: string, provider: string | undefined) {
  const withoutVendor = model.slice(model.lastIndexOf("/") + 1);
  // The SDKs of OpenAI and Anthropic are also used for other makers' models, so the model's name is tried first.
  // "openai" follows, because the library does not recognize OpenAI's embedding models by their names.
  const isProviderCertain = provider && !["openai", "anthropic"].includes(provider);
  const providers = isProviderCertain ? [provider] : [undefined, "openai"];
  return providers.flatMap((providerId) => [
    { providerId, name: model },
    { providerId, name: withoutVendor },
  ]);
}

function load(): typeof Library | null {
  try {
    return require("@pydantic/genai-prices");
  } catch {
    return null;
  }
}
