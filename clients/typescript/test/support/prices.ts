/** Importing this replaces the listed models with the tests' own, so that no test depends on a current price. */

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import type * as Library from "@pydantic/genai-prices";

// The client requires the library. An import would load a second copy.
const library: typeof Library = createRequire(import.meta.url)("@pydantic/genai-prices");
const listed = JSON.parse(readFileSync(new URL("../../../../../tests/support/prices.json", import.meta.url), "utf8"));
const providers = (await library.waitForUpdate()) ?? [];
library.updatePrices(({ setProviderData }) =>
  setProviderData(providers.map((provider) => ({ ...provider, models: listed[provider.id] ?? [] }))),
);
