/** The destination of the client's messages. */

/** `console`, pino and winston all fit. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
  error(message: string): void;
}

const write = (message: string): void => console.error(`tenure: ${message}`);

export const standardError: Logger = { info: write, warn: write, error: write };
