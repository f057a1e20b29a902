// Prints the address of each shard's primary as a line of JSON, and again whenever the shard map changes.
// tools/docs/calling/grpc.md shows how to run it.

import { parseArgs } from "node:util";
import { Cluster } from "./cluster.mjs";

const names = ["proto", "masters", "cluster", "certificates", "identity"];
const { values: options } = parseArgs({ options: Object.fromEntries(names.map((name) => [name, { type: "string" }])) });
for (const name of names) {
  if (!options[name]) throw new Error(`--${name} is required`);
}

for await (const { generation, shards, addresses } of new Cluster(options).watchShards()) {
  const primaries = Object.fromEntries(shards.map((shard) => [shard.id, addresses[shard.primary] ?? null]));
  console.log(JSON.stringify({ generation, primaries }));
}
