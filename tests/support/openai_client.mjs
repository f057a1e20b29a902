// Call the chat endpoint with the official Node client, and print what it gives as JSON.
import OpenAI from "openai";

const client = new OpenAI();
const ask = (model, content, more = {}) =>
  client.chat.completions.create({ model, messages: [{ role: "user", content }], ...more });
const failure = (promise) => promise.then(() => null, (error) => [error.constructor.name, error.status, error.code]);
const read = async (stream) => {
  let text = "";
  for await (const chunk of await stream) text += chunk.choices[0]?.delta.content ?? "";
  return text;
};

const helper = client.chat.completions.stream({
  model: "talk",
  messages: [{ role: "user", content: "hi there" }],
  stream_options: { include_usage: true },
});
const streamed = await helper.finalChatCompletion();
console.log(
  JSON.stringify({
    models: (await client.models.list()).data.map((model) => model.id),
    whole: (await ask("talk", "hi")).choices[0].message.content,
    streamed: [streamed.choices[0].message.content, streamed.usage.total_tokens],
    unknown: await failure(ask("count", "hi")),
    unsupported: await failure(ask("talk", "hi", { n: 2 })),
    failed: await failure(ask("flaky", "fail")),
    failedStream: await failure(read(ask("flaky", "fail", { stream: true }))),
    anonymous: await failure(new OpenAI({ apiKey: "wrong" }).models.list()),
  }),
);
