/** The entry point of durable calls, for api/wiring.ts. */

export { attach } from "./attachment.js";
export { effect, step } from "./forms/decorators.js";
export { followPath } from "./forms/run-keys.js";
