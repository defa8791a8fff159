/** Keeps the client from working in a cluster that lacks features on which it relies. */

import { fromBinary } from "@bufbuild/protobuf";
import type { Client } from "@grpc/grpc-js";
import { ClusterService } from "../../base/generated/tenure/v1/cluster_pb.js";
import { type Limits, sendUnary, unreachable } from "./channel.js";
import type { Failure } from "./failures.js";
import type { Address, Settings } from "./options.js";
import type { Connection } from "./types.js";

const LEVEL_MIN = 9;
const TOO_OLD =
  `the cluster is below feature level ${LEVEL_MIN}, which this client needs. ` +
  "Upgrade it as docs/operate/upgrade.md describes";

/**
 * Returns a new channel if its cluster has the level. Otherwise closes it, and returns the failure.
 * A low level is retried like an outage, because a new cluster starts low and an old one can be upgraded.
 */
export async function checkLevel(
  client: Client,
  address: Address,
  settings: Settings,
  limits: Limits,
): Promise<Client | Failure> {
  const answer = await sendUnary(client, ClusterService.method.getStatus, Buffer.alloc(0), settings, limits);
  const failure = Buffer.isBuffer(answer) ? findProblem(answer) : answer;
  if (!failure) return client;
  client.close();
  const isUnanswered = failure.kind === "Unavailable" && !failure.reason;
  return isUnanswered ? unreachable(address, `connected, but got no status: ${failure.message}`) : failure;
}

function findProblem(status: Buffer): Failure | undefined {
  const { featureLevel, ready, notReadyReason } = fromBinary(ClusterService.method.getStatus.output, status);
  if ((featureLevel?.level ?? 0) >= LEVEL_MIN) return undefined;
  // A node that is empty, starting or without a leader may not know its cluster's level.
  if (!ready) return { kind: "Unavailable", message: notReadyReason, reason: "NO_LEADER" };
  return { kind: "Unavailable", message: TOO_OLD, reason: "NOT_ENABLED_YET" };
}

/** Returns whether the message's cluster accepts the fields of level 10, which a sidecar before 0.10.0 rejects. */
export const hasLevel10 = (message: { featureLevel: number }): boolean => message.featureLevel > LEVEL_MIN;

const atLevel10 = new WeakSet<Connection>();

/** Like `hasLevel10`, for a call that needs no session. It asks each time until the level has risen. */
export async function fetchHasLevel10(connection: Connection, signal?: AbortSignal): Promise<boolean> {
  if (atLevel10.has(connection)) return true;
  const { featureLevel } = await connection.unary(ClusterService.method.getStatus, {}, { signal });
  if (hasLevel10({ featureLevel: featureLevel?.level ?? 0 })) atLevel10.add(connection);
  return atLevel10.has(connection);
}
