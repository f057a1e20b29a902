// Stores each line of standard input in a user's log, sends it to the task `chat`, and prints the reply.
// tools/docs/calling/grpc.md shows how to run it.

import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import { parseArgs } from "node:util";
import { Cluster, errorOf } from "./cluster.mjs";

async function append(cluster, user, key, text) {
  // The id is chosen once, outside the retries, so the write is applied once.
  const request = {
    user,
    request_id: randomUUID(),
    mutations: [{ key, log: { values: [Buffer.from(JSON.stringify(text))] } }],
  };
  await cluster.atPrimary(user, (worker) => worker.call("StateService", "Write", request));
}

function submit(cluster, user, name, args) {
  const task = { name, user, arguments: JSON.stringify(args), idempotency_key: randomUUID() };
  return cluster.atPrimary(user, async (worker) => {
    const response = await worker.call("TaskService", "SubmitTasks", { tasks: [task] });
    const [outcome] = response.outcomes;
    if (outcome.error) throw errorOf(outcome.error);
    return outcome.id;
  });
}

// A slow task looks like a frozen worker, so the call is repeated at each deadline. Raise GIVE_UP_MS for long tasks.
async function waitForResult(cluster, user, id) {
  const task = await cluster.atPrimary(user, async (worker) => {
    for await (const { tasks, errors } of worker.stream("TaskService", "WaitTasks", { ids: [id] })) {
      if (errors[id]) throw errorOf(errors[id]);
      if (tasks.length > 0) return tasks[0];
    }
    throw errorOf({ status: "UNAVAILABLE", message: `the stream ended before task ${id}` });
  });
  if (task.state !== "TASK_STATE_SUCCEEDED") throw new Error(`task ${id} did not succeed: ${task.error}`);
  return JSON.parse(task.result);
}

const names = ["proto", "masters", "cluster", "certificates", "identity", "user"];
const { values: options } = parseArgs({ options: Object.fromEntries(names.map((name) => [name, { type: "string" }])) });
for (const name of names) {
  if (!options[name]) throw new Error(`--${name} is required`);
}

const cluster = new Cluster(options);
for await (const message of createInterface({ input: process.stdin })) {
  await append(cluster, options.user, "sent", message);
  const id = await submit(cluster, options.user, "chat", { message });
  console.log(await waitForResult(cluster, options.user, id));
}
