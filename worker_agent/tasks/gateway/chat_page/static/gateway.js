// Calls to the gateway, with one user's token.
import { readEvents } from "./shared/events.js";

const RETRY_MS = 1000;
/** The gateway sends a comment every 2 s. A connection that has died without a word is otherwise never noticed. */
const SILENCE_MS_MAX = 15_000;
const CALL_MS_MAX = 30_000;
const UPLOAD_BYTES_PER_MS_MIN = 20;

/** The gateway has refused a request, so repeating it at once would not help. */
export class Refusal extends Error {
  constructor(status, message, isDefinite) {
    super(message);
    this.status = status;
    /** If false, the request may have been applied all the same. */
    this.isDefinite = isDefinite;
  }
}

/** Wait before another try. The random part keeps all pages from returning at once after a failover. */
export function pause() {
  return new Promise((resolve) => setTimeout(resolve, RETRY_MS * (0.5 + Math.random())));
}

export class Gateway {
  #token;
  onSignedOut = () => {};

  constructor(token) {
    this.#token = token;
  }

  /** Return a successful response. Throws a Refusal, or another error if the cluster is out of reach. */
  async fetch(path, options = {}) {
    const response = await fetch(path, { ...options, headers: { Authorization: `Bearer ${this.#token}` } });
    if (response.ok) return response;
    const body = await response.json().catch(() => ({}));
    const { message = `the server answered with status ${response.status}`, definite = true } = body;
    if (response.status === 401) this.onSignedOut();
    throw response.status <= 500 ? new Refusal(response.status, message, definite) : new Error(message);
  }

  async call(method, path, value, signal) {
    const body = JSON.stringify(value);
    const uploadMs = Math.ceil((body?.length ?? 0) / UPLOAD_BYTES_PER_MS_MIN);
    const timeout = AbortSignal.timeout(CALL_MS_MAX + uploadMs);
    const response = await this.fetch(path, { method, body, signal: signal ? AbortSignal.any([signal, timeout]) : timeout });
    return response.status === 204 ? null : response.json();
  }

  /** Repeat a call until it succeeds or is refused. It must be safe to repeat. */
  async callWithRetries(method, path, value) {
    while (true) {
      try {
        return await this.call(method, path, value);
      } catch (error) {
        if (error instanceof Refusal) throw error;
      }
      await pause();
    }
  }

  /** Yield a stream's events and comments until it ends, falls silent, or `signal` aborts it. */
  async *follow(path, signal) {
    const connection = new AbortController();
    const close = () => connection.abort();
    signal.addEventListener("abort", close);
    let watchdog = setTimeout(close, SILENCE_MS_MAX);
    try {
      for await (const event of readEvents(await this.fetch(path, { signal: connection.signal }))) {
        signal.throwIfAborted();
        clearTimeout(watchdog);
        watchdog = setTimeout(close, SILENCE_MS_MAX);
        yield event;
      }
    } finally {
      clearTimeout(watchdog);
      signal.removeEventListener("abort", close);
      close();
    }
  }
}
