/** One `Connect` stream on a channel of its own. */

import { create, fromBinary, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import type { Client, ClientDuplexStream, Metadata, StatusObject } from "@grpc/grpc-js";
import {
  ConnectRequestSchema,
  type ConnectResponse,
  ConnectResponseSchema,
} from "../../base/generated/tenure/v1/session_pb.js";
import { type Failure, fromStatus } from "./failures.js";

type Request = MessageInitShape<typeof ConnectRequestSchema>;

export class Stream {
  onMessage: (message: ConnectResponse) => void = () => {};
  onEnd: (failure: Failure) => void = () => {};
  private readonly call: ClientDuplexStream<Request, ConnectResponse>;

  constructor(
    private readonly client: Client,
    metadata: Metadata,
  ) {
    this.call = client.makeBidiStreamRequest(
      "/tenure.v1.SessionService/Connect",
      (request: Request) => Buffer.from(toBinary(ConnectRequestSchema, create(ConnectRequestSchema, request))),
      (bytes) => fromBinary(ConnectResponseSchema, bytes),
      metadata,
    );
    this.call.on("data", (message: ConnectResponse) => this.onMessage(message));
    this.call.on("error", () => {}); // The status follows, with the same content.
    this.call.on("status", (status: StatusObject) => {
      const details = status.details || "the sidecar ended the stream";
      const isReadOnly = true; // Only the stream's operations can be in doubt, and operations.ts tracks those.
      this.onEnd(fromStatus({ ...status, details }, isReadOnly));
      this.close();
    });
  }

  write(request: Request): void {
    this.call.write(request);
  }

  /** Closes the stream, and ignores whatever still arrives on it. */
  close(): void {
    this.onMessage = () => {};
    this.onEnd = () => {};
    this.call.cancel();
    this.client.close();
  }
}
