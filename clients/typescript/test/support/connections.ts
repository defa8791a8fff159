/** Connections that close with their test. */

import type { TestContext } from "node:test";
import { createConnection } from "../../src/connection/connection.js";
import type { Logger } from "../../src/log.js";

export function connect(t: TestContext, address: string, options: Parameters<typeof createConnection>[1] = {}) {
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const log: Logger = { info: write, warn: write, error: write };
  const connection = createConnection("tests", { address, timeout: "60s", ...options }, log);
  t.after(() => connection.close());
  return { connection, log, lines };
}

/** Leaves out the lease handles, which would release a lease that a test has acquired with a bare operation. */
export function connectBare(t: TestContext, address: string, options: Parameters<typeof createConnection>[1] = {}) {
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const log: Logger = { info: write, warn: write, error: write };
  const connection = createConnection("tests", { address, timeout: "60s", ...options }, log);
  t.after(() => connection.close());
  return { connection, lines };
}
