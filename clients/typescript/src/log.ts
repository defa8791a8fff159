/** The destination of the client's messages. */

/** `console`, pino and winston all fit. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
  error(message: string): void;
}

const write = (message: string): void => console.error(`tenure: ${message}`);

export const standardError: Logger = { info: write, warn: write, error: write };

/** Wraps a user's logger, so that its failure cannot keep a run from being reported. */
export function neverThrowing(logger: Logger): Logger {
  const guarded = (level: keyof Logger) => (message: string) => {
    try {
      logger[level](message);
    } catch {
      write(message);
    }
  };
  return { info: guarded("info"), warn: guarded("warn"), error: guarded("error") };
}
