/** Importing this replaces the listed models with the tests' own, so that no test depends on a current price. */

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { before } from "node:test";
import { updatePrices, waitForUpdate } from "@pydantic/genai-prices";

before(async () => {
  const listed = JSON.parse(readFileSync(join(__dirname, "../../../../../tests/support/prices.json"), "utf8"));
  const providers = (await waitForUpdate()) ?? [];
  updatePrices(({ setProviderData }) =>
    setProviderData(providers.map((provider) => ({ ...provider, models: listed[provider.id] ?? [] }))),
  );
});
