/** A gRPC server that passes the client's check of the feature level. A test registers its other calls. */

import { create, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { Server, type sendUnaryData } from "@grpc/grpc-js";
import { GetStatusResponseSchema } from "../../src/base/generated/tenure/v1/cluster_pb.js";

export type Status = MessageInitShape<typeof GetStatusResponseSchema>;

export function createServer(getStatus = (): Status => ({ ready: true, featureLevel: { level: 10 } })): Server {
  const server = new Server();
  const answer = (_: unknown, done: sendUnaryData<Status>) => done(null, getStatus());
  const encode = (status: Status) =>
    Buffer.from(toBinary(GetStatusResponseSchema, create(GetStatusResponseSchema, status)));
  server.register("/tenure.v1.ClusterService/GetStatus", answer, encode, () => ({}), "unary");
  return server;
}
