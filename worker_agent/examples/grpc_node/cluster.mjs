// Connections, routing and retries for the cluster's gRPC API. It needs only the files in proto/.

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const PACKAGE = "coordinator.v1";
const ATTEMPT_MS = 5_000;
const SILENCE_MS = 5_000; // Five missed heartbeats.
const GIVE_UP_MS = 120_000;
const BACKOFF_MS_MIN = 100;
const BACKOFF_MS_MAX = 2_000;
// grpc-js reports some broken connections as CANCELLED or INTERNAL.
const RETRIED = ["UNAVAILABLE", "DEADLINE_EXCEEDED", "UNKNOWN", "CANCELLED", "INTERNAL"];
const CHANNEL_OPTIONS = {
  "grpc.max_receive_message_length": 16 * 1024 * 1024,
  // By default, a restarted daemon can go unnoticed for two minutes.
  "grpc.max_reconnect_backoff_ms": 1_000,
  // Replace a connection whose machine has vanished without closing it.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 10_000,
  "grpc.enable_http_proxy": 0,
};

/** Converts an ErrorDetail inside a response to an error like that of a failed call. */
export function errorOf(detail) {
  return Object.assign(new Error(detail.message), { code: grpc.status[detail.status], detail });
}

function isRetried(error, detail) {
  const status = grpc.status[error.code];
  // Without a detail, this status comes from gRPC itself, for a message that is too large.
  if (status === "RESOURCE_EXHAUSTED") return Boolean(detail);
  return RETRIED.includes(status);
}

function isNewerMap(map, current) {
  if (map.shards.length === 0) return false; // A heartbeat.
  // A restored cluster has a new id, and its generations may be lower.
  return map.cluster_id !== current?.cluster_id || BigInt(map.generation) > BigInt(current.generation);
}

/** A connection to one master or worker. Every call has a time limit, because a frozen daemon never answers. */
class Daemon {
  constructor({ api, address, credentials, serverName }) {
    this.api = api;
    this.client = new grpc.Client(address, credentials, {
      ...CHANNEL_OPTIONS,
      // The certificate is verified against this name instead of the address.
      "grpc.ssl_target_name_override": serverName,
      "grpc.default_authority": serverName,
    });
  }

  call(service, method, request) {
    return new Promise((resolve, reject) => {
      const done = (error, response) => (error ? reject(error) : resolve(response));
      this.client.makeUnaryRequest(...this.#callArguments(service, method, request), done);
    });
  }

  stream(service, method, request) {
    return this.client.makeServerStreamRequest(...this.#callArguments(service, method, request));
  }

  /** Yields the messages of an endless stream. Throws when it ends, or is silent for too long. */
  async *follow(service, method, request) {
    const stream = this.client.makeServerStreamRequest(...this.#callArguments(service, method, request, Infinity));
    stream.on("error", () => {}); // Cancelling reports an error after the loop has stopped listening.
    const silent = errorOf({ status: "UNAVAILABLE", message: `${method} was silent for ${SILENCE_MS} ms` });
    const startTimer = () => setTimeout(() => stream.destroy(silent), SILENCE_MS);
    let timer = startTimer();
    try {
      for await (const message of stream) {
        clearTimeout(timer); // The time that the caller takes is not silence.
        yield message;
        timer = startTimer();
      }
      throw errorOf({ status: "UNAVAILABLE", message: `${method} ended` });
    } finally {
      clearTimeout(timer);
      stream.cancel();
    }
  }

  #callArguments(service, method, request, timeoutMs = ATTEMPT_MS) {
    const { path, requestSerialize, responseDeserialize } = this.api[`${PACKAGE}.${service}`][method];
    return [path, requestSerialize, responseDeserialize, request, { deadline: Date.now() + timeoutMs }];
  }
}

export class Cluster {
  #daemons = new Map(); // By address.
  #primaries = new Map(); // By user. Limit its size if you have many users.

  constructor({ proto, masters, cluster, certificates, identity }) {
    const files = ["cluster", "state", "task"].map((name) => `coordinator/api/v1/${name}.proto`);
    // Key hashes use all 64 bits, which a JavaScript number cannot hold.
    this.api = loadSync(files, { includeDirs: [proto], keepCase: true, longs: String, enums: String, defaults: true });
    const read = (name) => readFileSync(join(certificates, name));
    this.credentials = grpc.credentials.createSsl(read("authority.crt"), read(`${identity}.key`), read(`${identity}.crt`));
    this.name = cluster;
    this.masters = masters.split(",");
    this.masterIndex = 0;
  }

  /** Calls `attempt` with the user's primary worker until it succeeds. It must be safe to repeat. */
  async atPrimary(user, attempt) {
    const giveUpAt = Date.now() + GIVE_UP_MS;
    for (let backoffMs = BACKOFF_MS_MIN; ; backoffMs = Math.min(2 * backoffMs, BACKOFF_MS_MAX)) {
      try {
        if (!this.#primaries.has(user)) this.#primaries.set(user, await this.#locate(user));
        return await attempt(this.#primaries.get(user));
      } catch (error) {
        this.#primaries.delete(user);
        const detail = error.detail ?? this.#detailOf(error);
        const delayMs = (detail?.retry_after_ms ?? 0) + Math.random() * backoffMs;
        if (!isRetried(error, detail) || Date.now() + delayMs > giveUpAt) throw error;
        console.error(`retrying after: ${error.message}`);
        await sleep(delayMs);
      }
    }
  }

  /** Yields the shard map, and then each newer one. It goes from master to master through any outage. */
  async *watchShards() {
    let current;
    let backoffMs = BACKOFF_MS_MIN;
    for (let index = 0; ; index++) {
      const masters = [...new Set([...this.masters, ...(current?.masters ?? [])])];
      const master = this.#daemon("master", masters[index % masters.length]);
      try {
        for await (const map of master.follow("ClusterService", "WatchShards", {})) {
          backoffMs = BACKOFF_MS_MIN;
          if (!isNewerMap(map, current)) continue;
          current = map;
          yield map;
        }
      } catch (error) {
        // During a rolling upgrade, another master may already have the method.
        const isTooOld = error.code === grpc.status.UNIMPLEMENTED;
        if (!isTooOld && !isRetried(error, this.#detailOf(error))) throw error;
        console.error(`trying the next master after: ${error.message}`);
        await sleep(Math.random() * backoffMs);
        backoffMs = Math.min(2 * backoffMs, BACKOFF_MS_MAX);
      }
    }
  }

  /** Asks a master for the user's primary. After a failure, the next call asks the next master. */
  async #locate(user) {
    const index = this.masterIndex;
    try {
      const master = this.#daemon("master", this.masters[index]);
      const { locations } = await master.call("ClusterService", "LocateKeys", { keys: [user] });
      const address = locations[0].primary_address;
      if (!address) throw errorOf({ status: "UNAVAILABLE", message: `the shard of ${user} has no primary` });
      return this.#daemon("worker", address);
    } catch (error) {
      this.masterIndex = (index + 1) % this.masters.length;
      throw error;
    }
  }

  #daemon(role, address) {
    if (!this.#daemons.has(address)) {
      const serverName = `${role}.${this.name}.coordinator`;
      this.#daemons.set(address, new Daemon({ api: this.api, address, credentials: this.credentials, serverName }));
    }
    return this.#daemons.get(address);
  }

  #detailOf(error) {
    const [bytes] = error.metadata?.get("coordinator-error-bin") ?? [];
    return bytes && this.api[`${PACKAGE}.ErrorDetail`].deserialize(bytes);
  }
}
