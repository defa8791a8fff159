/** Connections that close with their test. */

import type { TestContext } from "node:test";
import type { Logger } from "../../src/base/log.js";
import { createConnection } from "../../src/session/connection/connection.js";

/** Options with which a slow machine loses neither a call nor a session. */
export const PATIENT = { timeout: "60s", ttl: "60s" };

export function connect(t: TestContext, address: string, options: Parameters<typeof createConnection>[1] = {}) {
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const log: Logger = { info: write, warn: write, error: write };
  const connection = createConnection("tests", { address, ...PATIENT, ...options }, log);
  t.after(() => connection.close());
  return { connection, log, lines };
}
