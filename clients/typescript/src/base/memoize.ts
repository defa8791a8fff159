/** Caches a pure function of a text, in bounded memory. */

const RESULTS_MAX = 1_000;

export function memoize(compute: (text: string) => string): (text: string) => string {
  const results = new Map<string, string>();
  return (text) => {
    const known = results.get(text);
    if (known !== undefined) return known;
    if (results.size >= RESULTS_MAX) results.clear();
    const result = compute(text);
    results.set(text, result);
    return result;
  };
}
