/** The objects and the data in which a generated call gets its inputs, as in chaos/handlers/inputs.py. */

import { data, resource } from "../../src/index.js";
import type { Shape } from "./trees.js";

const LIST_ITEMS = 320;
const NESTED_DEPTH = 12;

/** Returns fields that differ for each amount, but only in the place that the shape names. */
function buildFields(amount: number, shape: Shape): object {
  switch (shape) {
    case "private":
      return { _amount: amount };
    case "list":
      return { amounts: [...Array(LIST_ITEMS).keys(), amount, 0] };
    case "float":
      return { rate: 1 + amount / 1e9 };
    case "credential":
      return { token: `voucher-${amount}` };
    case "nested": {
      let order: object = { inner: amount };
      for (let depth = 0; depth < NESTED_DEPTH; depth++) order = { inner: order };
      return { order };
    }
    default:
      return { amount };
  }
}

export const buildArgument = (amount: number, shape: Shape): unknown => (shape ? buildFields(amount, shape) : amount);

export class Customer {
  total = 0;

  constructor(amount: number, shape: Shape) {
    Object.assign(this, buildFields(amount, shape));
  }
}

class SealedCustomer extends Customer {
  readonly #amount: number;

  constructor(amount: number) {
    super(0, "");
    this.#amount = amount;
  }

  toJSON(): object {
    return { amount: this.#amount, total: this.total };
  }
}

/** An even label's private field is one that only its class can read. */
export function buildCustomer({ label, shape }: { label: number; shape: Shape }, amount: number): Customer {
  return shape === "private" && label % 2 === 0 ? new SealedCustomer(amount) : new Customer(amount, shape);
}

export class Api {
  constructor(readonly customer: string) {}
}

export class OpaqueApi {
  readonly #customer: string;

  constructor(customer: string) {
    this.#customer = customer;
  }

  authorize(): string {
    return this.#customer;
  }
}

// Released clients up to 0.10.0 have no marks.
for (const each of [Customer, Api]) data?.(each);
resource?.(OpaqueApi);
