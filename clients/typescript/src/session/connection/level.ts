/** Keeps the client from working in a cluster that lacks features on which it relies. */

import { fromBinary } from "@bufbuild/protobuf";
import type { Client } from "@grpc/grpc-js";
import { ClusterService } from "../../base/generated/tenure/v1/cluster_pb.js";
import { type Limits, sendUnary, unreachable } from "./channel.js";
import type { Failure } from "./failures.js";
import type { Address, Settings } from "./options.js";

const LEVEL_MIN = 10;
const TOO_OLD =
  `the cluster is below feature level ${LEVEL_MIN}, which this client needs. ` +
  "Upgrade it as docs/operate/upgrade.md describes";

/**
 * Returns a new channel if its cluster has the level. Otherwise closes it, and returns the failure.
 * A low level is retried like an outage, because the cluster can be upgraded.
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
