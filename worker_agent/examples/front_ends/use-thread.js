// Connects the AI SDK's `useChat` to a thread. Copy this file and run-once.js into your project.
import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport, generateId, lastAssistantMessageIsCompleteWithApprovalResponses, lastAssistantMessageIsCompleteWithToolCalls } from "ai";
import { useEffect, useMemo } from "react";
import { runOnce } from "./run-once.js";

/**
 * Like `useChat`, but it restores the thread `id`, and its `stop` cancels the turn.
 * `body` may have the page's `context` and `tools`. `headers` and `body` may be functions, to stay up to date.
 * `runTool(toolCall)` returns the output of one of those tools. It is called once, even after a reload or in two tabs.
 */
export function useThread({ gateway, task, id, headers, body, runTool, ...options }) {
  const thread = useMemo(() => new Thread({ gateway, task, id, headers, body }), [gateway, task, id]);
  const chat = useChat({
    onToolCall: ({ toolCall }) => void answerCall(toolCall).catch(options.onError ?? console.error),
    ...options,
    id,
    transport: thread.transport,
    sendAutomaticallyWhen: (state) =>
      lastAssistantMessageIsCompleteWithApprovalResponses(state) || lastAssistantMessageIsCompleteWithToolCalls(state),
    onFinish: (finished) => {
      options.onFinish?.(finished);
      refresh(finished).catch(options.onError ?? console.error);
    },
  });

  async function answerCall(toolCall) {
    if (!runTool) return;
    const answer = await runOnce(toolCall.providerMetadata.fleet.callKey, () => runTool(toolCall)).then(
      (output) => ({ output }),
      (error) => ({ state: "output-error", errorText: error.message }),
    );
    await chat.addToolOutput({ toolCallId: toolCall.toolCallId, ...answer });
  }

  async function refresh({ messages, isError, isAbort }) {
    const hasWithdrawn = messages.slice(0, -1).some((each) => each.parts.some((part) => part.approval && !part.state.startsWith("output-")));
    if (isAbort || !(isError || hasWithdrawn)) return;
    const stored = await thread.load();
    // Keep a message that was refused, so that the user can send it again.
    const last = messages.at(-1);
    const original = stored.find((each) => each.id === last?.id);
    if (last?.role === "user" && !original) stored.push(last);
    else if (last?.role === "user" && textOf(original) !== textOf(last)) stored.push({ ...last, id: generateId() });
    // The page may have gone on meanwhile.
    chat.setMessages((now) => (now.at(-1)?.id === last?.id ? stored : now));
  }

  async function restore() {
    chat.setMessages(await thread.load());
    const seen = thread.seen;
    await chat.resumeStream();
    if (thread.wasIdle) { // The turn may have ended between the two requests.
      const stored = await thread.load();
      chat.setMessages((now) => (thread.seen === seen || now.length > stored.length ? now : stored));
    }
  }

  /** `useChat` sends only the last message's answers by itself, and the user may have typed "yes" below the approval. */
  async function addToolApprovalResponse(response) {
    const isInLast = chat.messages.at(-1).parts.some((part) => part.approval?.id === response.id);
    await chat.addToolApprovalResponse(response);
    if (!isInLast) await chat.sendMessage(undefined, response.options);
  }

  useEffect(() => void restore().catch(options.onError ?? console.error), [thread]);
  return { ...chat, addToolApprovalResponse, stop: () => thread.request(`/v1/threads/${id}/stop`, "POST") };
}

class Thread {
  /** How much of the thread this page has shown. It keeps a stale tab from editing away what it has never seen. */
  seen = 0;
  wasIdle = false;
  images = new Map();

  constructor({ gateway, task, id, headers, body }) {
    Object.assign(this, { gateway, headers, path: `/v1/ai-sdk/${task}/${id}` });
    this.transport = new DefaultChatTransport({
      api: `${gateway}/v1/ai-sdk/${task}`,
      headers,
      body,
      fetch: (url, init) => this.fetch(url, init),
      prepareSendMessagesRequest: ({ body, messages, trigger, messageId }) => {
        // The thread has the earlier attachments. Sending them again would soon exceed the size of a request.
        const brief = messages.map((each) => (each.role === "user" && each !== messages.at(-1) ? { ...each, parts: [] } : each));
        return { body: { ...body, id, messages: brief, trigger, messageId, seen: this.seen } };
      },
    });
  }

  async load() {
    const messages = await (await this.request(`${this.path}/messages`)).json();
    // A stored image needs the token, which an <img> cannot send.
    const stored = messages.flatMap((each) => each.parts).filter((part) => part.mediaType?.startsWith("image/") && part.url.startsWith("/v1/"));
    await Promise.allSettled(stored.map(async (part) => {
      if (!this.images.has(part.url)) this.images.set(part.url, await toDataUrl(await this.request(part.url)));
      part.url = this.images.get(part.url);
    }));
    return messages;
  }

  async request(path, method = "GET") {
    const headers = typeof this.headers === "function" ? await this.headers() : this.headers;
    return this.fetch(this.gateway + path, { method, headers });
  }

  async fetch(url, init) {
    const response = await fetch(url, init);
    if (!response.ok && response.headers.get("Content-Type")?.startsWith("application/json")) {
      throw Object.assign(new Error((await response.json()).message), { status: response.status });
    }
    if (!response.ok) throw Object.assign(new Error(await response.text()), { status: response.status });
    this.seen = Number(response.headers.get("X-Thread-Position") ?? this.seen);
    this.wasIdle = response.status === 204;
    return response;
  }
}

function textOf(message) {
  return message.parts.filter((part) => part.type === "text").map((part) => part.text).join("\n");
}

async function toDataUrl(response) {
  const reader = new FileReader();
  reader.readAsDataURL(await response.blob());
  await new Promise((resolve) => (reader.onloadend = resolve));
  return reader.result;
}
