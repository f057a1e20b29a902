// Connects an AG-UI client, such as assistant-ui or CopilotKit, to a thread. Copy this file and run-once.js into your project.
import { HttpAgent } from "@ag-ui/client";
import { concatMap, tap } from "rxjs";
import { runOnce } from "./run-once.js";

/** The id of the latest message with each call. Some models use the same call id again. Clones of an agent share it. */
const callMessages = new Map();

/** Takes the options of HttpAgent. Its `url` is GATEWAY/v1/ag-ui/TASK. */
export class ThreadAgent extends HttpAgent {
  images = new Map();

  constructor(options) {
    super({ fetch: fetchOrExplain, ...options });
  }

  /** Cancel the thread's turns. `abortRun` only closes the connection, as leaving the page does. */
  stop() {
    return this.request(`/v1/threads/${this.threadId}/stop`, "POST");
  }

  /** Restore the thread, and join its unfinished turns. CopilotKit calls this when it opens a thread. */
  connect(input) {
    return this.run({ ...input, messages: [] });
  }

  runAgent(...parameters) {
    this.pendingInterrupts = []; // The user may write instead of answering, which withdraws the approvals.
    return super.runAgent(...parameters);
  }

  run(input) {
    // The thread has the earlier attachments. Sending them again would soon exceed the size of a request.
    const last = input.messages.findLastIndex((each) => each.role === "user");
    const messages = input.messages.map((each, index) => (each.role === "user" && index < last ? { ...each, content: "" } : each));
    return super.run({ ...input, messages }).pipe(tap((event) => this.noteCalls(event)), concatMap((event) => this.withImages(event)));
  }

  /** Return the result of one of the page's tools. `run` is called once, even after a reload or in two tabs. */
  runOnce(toolCallId, run) {
    return runOnce(`${callMessages.get(`${this.threadId}/${toolCallId}`)}/${toolCallId}`, run);
  }

  noteCalls(event) {
    if (event.type === "TOOL_CALL_START") callMessages.set(`${this.threadId}/${event.toolCallId}`, event.parentMessageId);
    for (const message of event.type === "MESSAGES_SNAPSHOT" ? event.messages : []) {
      for (const call of message.toolCalls ?? []) callMessages.set(`${this.threadId}/${call.id}`, message.id);
    }
  }

  /** A stored image needs the token, which an <img> cannot send. */
  async withImages(event) {
    const messages = event.type === "MESSAGES_SNAPSHOT" ? event.messages : [];
    const parts = messages.flatMap((each) => (Array.isArray(each.content) ? each.content : []));
    const stored = parts.filter((each) => each.type === "image" && each.source.value.startsWith("/v1/"));
    await Promise.allSettled(stored.map(async (part) => {
      const { value: path, mimeType } = part.source;
      if (!this.images.has(path)) this.images.set(path, await toBase64(await this.request(path)));
      part.source = { type: "data", value: this.images.get(path), mimeType };
    }));
    return event;
  }

  request(path, method = "GET") {
    return this.fetch(this.url.replace(/\/v1\/ag-ui\/[^/?]*/, path), { method, headers: this.headers });
  }

  clone() {
    return Object.assign(super.clone(), { images: new Map() });
  }
}

/** The same for assistant-ui. Pass its `history` as `adapters.history`. */
export class AssistantUiAgent extends ThreadAgent {
  history = {
    // Resuming starts a run without messages, which restores the thread.
    load: async () => {
      try {
        await this.request(`/v1/threads/${this.threadId}`);
      } catch (error) {
        if (error.status === 404) return { messages: [] };
        throw error;
      }
      return { messages: [], unstable_resume: true };
    },
    append: async () => {},
  };

  /** assistant-ui keeps an error or an interrupt on the run's own message. A snapshot may remove that, so add one. */
  run(input) {
    let hasOwnMessage = true;
    return super.run(input).pipe(concatMap((event) => {
      if (event.type === "MESSAGES_SNAPSHOT" && event.messages.at(-1)?.role !== "user") hasOwnMessage = false;
      if (event.type === "TEXT_MESSAGE_START" || event.type === "TOOL_CALL_START") hasOwnMessage = true;
      if (hasOwnMessage || !(event.type === "RUN_ERROR" || event.outcome?.type === "interrupt")) return [event];
      const messageId = `${input.runId}.outcome`;
      return [{ type: "TEXT_MESSAGE_START", messageId, role: "assistant" }, { type: "TEXT_MESSAGE_END", messageId }, event];
    }));
  }
}

async function fetchOrExplain(url, init) {
  const response = await fetch(url, init);
  if (response.ok) return response;
  const { message = "The assistant is not available. Try again." } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(message), { status: response.status });
}

async function toBase64(response) {
  const bytes = new Uint8Array(await response.arrayBuffer());
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}
