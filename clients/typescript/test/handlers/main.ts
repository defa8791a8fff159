/** Serves chaos/handlers/in_node.py. Each line of input is a method with its arguments, and gets one line as its answer. */

// The client reads the clock when it is loaded, so this comes first.
import "./virtual-time.js";
import { createInterface } from "node:readline";
import { Occurrence } from "./occurrence.js";

async function main(): Promise<void> {
  let occurrence: Occurrence | undefined;
  for await (const line of createInterface({ input: process.stdin })) {
    const [method, ...given] = JSON.parse(line) as ["start" | keyof Occurrence, never, never];
    if (method === "start") occurrence = new Occurrence(given[0]);
    const answer = method === "start" ? undefined : await occurrence?.[method](...given);
    console.log(JSON.stringify(answer ?? null));
  }
}

void main();
