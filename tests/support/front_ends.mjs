// Runs the stock clients for front_ends.py. Each line of input is [client, gateway, method, ...arguments], and gets one line back.
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const require = createRequire(`${process.argv[2]}/`);
const { HttpAgent } = require("@ag-ui/client");
const ai = require("ai");

const NO_PARAMETERS = { type: "object", properties: {} };

class Client {
  pending = 0;
  outcome = "";
  events = [];
  headerNames = new Set();

  constructor(token) {
    this.headers = { Authorization: `Bearer ${token}` };
  }

  fetch = (url, init) => {
    for (const name of new Headers(init.headers).keys()) this.headerNames.add(name);
    return fetch(url.replace("GATEWAY", this.gateway), init);
  };

  state() {
    const { outcome, events, messages, approvals } = this;
    return { is_busy: this.pending > 0 || this.isBusy, outcome, events, messages, approvals, headers: [...this.headerNames] };
  }
}

class AgUi extends Client {
  constructor(token, task, threadId) {
    super(token);
    this.agent = new HttpAgent({ url: `GATEWAY/v1/ag-ui/${task}`, threadId, headers: this.headers, fetch: this.fetch });
    this.agent.subscribe({
      onEvent: ({ event }) => void this.events.push(event),
      onRunFinishedEvent: ({ event }) => void (this.outcome = event.outcome.type),
      onRunErrorEvent: ({ event }) => void (this.outcome = `error: ${event.message}`),
    });
  }

  isBusy = false;
  get messages() { return this.agent.messages; }
  get approvals() { return this.agent.pendingInterrupts.map((each) => each.message ?? each.metadata.tool); }

  send(text, image) {
    const parts = [{ type: "text", text }, { type: "image", source: { type: "data", value: image, mimeType: "image/png" } }];
    this.agent.addMessage({ id: crypto.randomUUID(), role: "user", content: image ? parts : text });
    return this.agent.runAgent();
  }

  answer(...payloads) {
    const resume = this.agent.pendingInterrupts.map(({ id }, index) => ({ interruptId: id, status: "resolved", payload: payloads[index] }));
    return this.agent.runAgent({ resume });
  }

  // As assistant-ui does it: the message gets a new id.
  edit(text, index) {
    const edited = this.messages.filter((each) => each.role === "user")[index];
    this.agent.setMessages(this.messages.slice(0, this.messages.indexOf(edited)));
    return this.send(text);
  }

  regenerate() {
    this.agent.setMessages(this.messages.slice(0, this.messages.findLastIndex((each) => each.role === "user") + 1));
    return this.agent.runAgent();
  }

  correct(text) {
    const resume = this.agent.pendingInterrupts.map(({ id }) => ({ interruptId: id, status: "cancelled" }));
    this.agent.addMessage({ id: crypto.randomUUID(), role: "user", content: text });
    return this.agent.runAgent({ resume });
  }

  // Like CopilotKit, this runs all calls that have no result, and then continues.
  async sendWithPage(text) {
    const page = { context: [{ description: "cart", value: "two pears" }], tools: [{ name: "paint", description: "", parameters: NO_PARAMETERS }] };
    this.agent.addMessage({ id: crypto.randomUUID(), role: "user", content: text });
    const { newMessages } = await this.agent.runAgent(page);
    for (const call of newMessages.flatMap((each) => each.toolCalls ?? [])) {
      this.agent.addMessage({ id: crypto.randomUUID(), role: "tool", toolCallId: call.id, content: "painted" });
    }
    await this.agent.runAgent(page);
  }

  reload() { return this.agent.runAgent(); }
  drop() { this.agent.abortRun(); }
}

class AiSdk extends Client {
  constructor(token, task, id) {
    super(token);
    this.api = `GATEWAY/v1/ai-sdk/${task}`;
    this.chat = new (class extends ai.AbstractChat {})({
      id,
      transport: new ai.DefaultChatTransport({ api: this.api, headers: this.headers, fetch: this.fetch, body: () => this.page }),
      sendAutomaticallyWhen: (chat) =>
        ai.lastAssistantMessageIsCompleteWithApprovalResponses(chat) || ai.lastAssistantMessageIsCompleteWithToolCalls(chat),
      onToolCall: ({ toolCall: { toolName, toolCallId, providerMetadata } }) => {
        if (toolName !== "paint") throw new Error("the client was asked to run the agent's tool");
        if (!providerMetadata?.fleet?.callKey) throw new Error("the call has no key");
        this.chat.addToolOutput({ toolCallId, output: "painted" });
      },
      onFinish: ({ finishReason, message }) => {
        this.outcome = { stop: "success", "tool-calls": "interrupt" }[finishReason] ?? message.metadata?.state ?? "";
        if (this.chat.error) this.outcome = `error: ${this.chat.error.message}`;
      },
      state: {
        status: "ready",
        messages: [],
        pushMessage(message) { this.messages = [...this.messages, structuredClone(message)]; },
        replaceMessage(index, message) { this.messages = this.messages.with(index, structuredClone(message)); },
        snapshot: structuredClone.bind(null),
      },
    });
  }

  get isBusy() { return ["submitted", "streaming"].includes(this.chat.status); }
  get messages() { return this.chat.messages; }
  get asked() { return this.messages.flatMap((each) => each.parts).filter((part) => part.state === "approval-requested"); }
  get approvals() { return this.asked.map((part) => part.input.prompt ?? part.type.slice("tool-".length)); }

  send(text, image) {
    const files = image ? [{ type: "file", mediaType: "image/png", url: `data:image/png;base64,${image}` }] : [];
    return this.chat.sendMessage({ text, files });
  }

  async answer(...answers) {
    for (const [index, part] of this.asked.entries()) {
      const isInLast = this.messages.at(-1).parts.some((each) => each.approval?.id === part.approval.id);
      await this.chat.addToolApprovalResponse({ id: part.approval.id, ...answers[index] });
      if (!isInLast) await this.chat.sendMessage(); // As use-thread.js does.
    }
    await new Promise(setImmediate); // It sends them by itself.
  }

  async load() {
    const messages = await (await this.fetch(`${this.api}/${this.chat.id}/messages`, { headers: this.headers })).json();
    if (messages.length) await ai.validateUIMessages({ messages });
    this.chat.messages = messages;
  }

  async reload() {
    await this.load();
    await this.chat.resumeStream();
  }

  resume() { return this.chat.resumeStream(); }
  regenerate() { return this.chat.regenerate(); }
  edit(text, index) { return this.chat.sendMessage({ text, messageId: this.messages.filter((each) => each.role === "user")[index].id }); }
  correct(text) { return this.send(text); }

  // The client holds the answer back until the next message, as it does while another call has no result.
  holdYes() {
    for (const part of this.asked) Object.assign(part, { state: "approval-responded", approval: { ...part.approval, approved: true } });
  }

  sendWithPage(text) {
    this.page = { context: { cart: "two pears" }, tools: { paint: { parameters: NO_PARAMETERS } } };
    return this.send(text);
  }

  drop() { return this.chat.stop(); }
}

const clients = new Map();
console.error = () => {};
console.warn = (...words) => { throw new Error(`warning: ${words.join(" ")}`); };
for await (const line of createInterface({ input: process.stdin })) {
  const [name, gateway, method, ...values] = JSON.parse(line);
  if (method === "ag-ui" || method === "ai-sdk") clients.set(name, new (method === "ag-ui" ? AgUi : AiSdk)(...values));
  const client = Object.assign(clients.get(name), { gateway });
  if (method !== "state" && client[method]) {
    client.pending++;
    client.outcome = "";
    (async () => client[method](...values))()
      .catch((error) => (client.outcome = `error: ${error.message}`))
      .finally(() => client.pending--);
  }
  console.log(JSON.stringify(client.state()));
}
