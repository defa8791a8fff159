/** Lets a test know when a replica takes another signal for a second request to stop. */

export function reportStopWindow(say: (line: string) => void): void {
  for (const signal of ["SIGTERM", "SIGINT"]) {
    // This timer starts after the client's, and so ends after it.
    const report = () => setImmediate(say, "accepts a second stop");
    process.once(signal, () => setImmediate(() => setTimeout(report, 500).unref()));
  }
}
