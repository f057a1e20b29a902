import { Refusal } from "./gateway.js";

/** Each request scans the user's threads, so none is made while they type. */
const TYPING_PAUSE_MS = 250;

/** The search of all of a user's threads. */
export class Search {
  query = "";
  matches = [];
  /** Where the search goes on, or "". */
  next = "";
  isSearching = false;
  error = "";

  #chat;
  #request = null;
  #timer;

  constructor(chat) {
    this.#chat = chat;
  }

  get isActive() {
    return Boolean(this.query.trim());
  }

  /** Search anew. An answer to an earlier query is discarded. */
  start(query) {
    this.#request?.abort();
    clearTimeout(this.#timer);
    this.query = query;
    this.matches = [];
    this.next = "";
    this.error = "";
    this.isSearching = this.isActive;
    if (this.isActive) this.#timer = setTimeout(() => this.loadMore(), TYPING_PAUSE_MS);
    this.#chat.onChange();
  }

  /** Read on until there are more matches, or the search ends. Even an empty page may have a `next`. */
  async loadMore() {
    this.#request?.abort();
    this.#request = new AbortController();
    const { signal } = this.#request;
    const count = this.matches.length;
    this.isSearching = true;
    this.error = "";
    this.#chat.onChange();
    try {
      do {
        const query = new URLSearchParams({ q: this.query, start: this.next });
        const page = await this.#chat.gateway.call("GET", `v1/threads/-/search?${query}`, undefined, signal);
        signal.throwIfAborted();
        this.matches.push(...page.matches);
        this.next = page.next;
      } while (this.next && this.matches.length === count);
    } catch (error) {
      if (signal.aborted) return;
      this.error = `The search has failed: ${error instanceof Refusal ? error.message : "there is no connection."}`;
    }
    this.isSearching = false;
    this.#chat.onChange();
  }
}
