// A signed-in user's list of threads, and which of them is open.
import { newId, Thread, threadsWithUnsent } from "./thread.js";

/** Where `clusterctl chat` talks too, and where the examples speak first. */
const FIRST_THREAD = "main";
/** Only the open thread is streamed, so the list is how the page learns of a message in another. */
const LIST_MS = 3000;
const HIDDEN_LIST_MS = 30_000;
const LIST_ROWS = 30;

export class Chat {
  /** The user's threads, the most recently updated one first. */
  heads = [];
  /** Where the list goes on, or "". */
  next = "";
  thread = null;
  isMenuOpen = false;
  /** The latest finished message, for screen readers. */
  announcement = "";
  onChange = () => {};

  #threads = new Map();
  #listings = 0;
  #pages = 1;
  #timer;
  #isClosed = false;

  constructor(gateway, session) {
    this.gateway = gateway;
    this.session = session;
    this.user = session.user;
    /** The task that answers a new thread. */
    this.task = session.tasks[0];
  }

  async start(id) {
    this.#takeList([await this.gateway.callWithRetries("GET", `v1/threads?limit=${LIST_ROWS}`)]);
    const [latest] = this.heads;
    if (this.session.tasks.includes(latest?.task)) this.task = latest.task;
    // What was there before this browser first signed in is not news.
    localStorage[`read/${this.user}`] ??= latest?.updated_unix_ms ?? 0;
    // In a channel's thread, each reply would also go out as an SMS or a mail, or be worded for a call.
    const latestOwn = this.heads.find((each) => !this.session.channel_threads.includes(each.id));
    for (const each of threadsWithUnsent(this.user)) this.#find(each).resend();
    this.open(id ?? latestOwn?.id ?? FIRST_THREAD);
  }

  close() {
    this.#isClosed = true;
    this.thread?.unfollow();
  }

  #find(id) {
    if (!this.#threads.has(id)) this.#threads.set(id, new Thread(this, id));
    return this.#threads.get(id);
  }

  open(id) {
    this.thread?.unfollow();
    this.thread = this.#find(id);
    this.isMenuOpen = false;
    history.replaceState(null, "", `#${new URLSearchParams({ thread: id })}`);
    this.connect();
    this.onChange();
  }

  /** Follow the open thread, unless the tab is hidden: a browser has six connections to a server for all its tabs. */
  connect() {
    if (this.#isClosed) return;
    if (document.hidden) this.thread.unfollow();
    else this.thread.follow();
    this.refreshList();
  }

  /** Leave a thread that no longer exists. */
  forget(thread) {
    this.#threads.delete(thread.id);
    this.heads = this.heads.filter((each) => each.id !== thread.id);
    if (thread === this.thread) this.open(newId());
  }

  get hasUnsent() {
    return [...this.#threads.values()].some((each) => each.hasUnsent);
  }

  noteEvent(thread, event) {
    if (!event.position) return;
    if (event.position === 1) this.refreshList();
    if (["assistant", "notice", "approval", "end"].includes(event.type) && event.text) this.announcement = event.text;
    else if (event.type === "approval") this.announcement = "An approval is waiting for your answer.";
    this.#markRead(thread.id, event.unix_ms);
  }

  isUnread(head) {
    const readMs = localStorage[`read/${this.user}/${head.id}`] ?? localStorage[`read/${this.user}`];
    return head.updated_unix_ms > Number(readMs) && (document.hidden || head.id !== this.thread.id);
  }

  #markRead(id, unixMs) {
    const key = `read/${this.user}/${id}`;
    localStorage[key] = Math.max(localStorage[key] ?? 0, unixMs);
  }

  showOlder() {
    this.#pages += 1;
    this.refreshList();
  }

  async refreshList() {
    clearTimeout(this.#timer);
    if (this.#isClosed) return;
    const listing = ++this.#listings;
    const pages = await this.#readList().catch(() => null); // The open thread reports an outage.
    if (listing !== this.#listings) return;
    if (pages) this.#takeList(pages);
    this.#timer = setTimeout(() => this.refreshList(), document.hidden ? HIDDEN_LIST_MS : LIST_MS);
    this.onChange();
  }

  async #readList() {
    const pages = [];
    let start = "";
    do {
      pages.push(await this.gateway.call("GET", `v1/threads?${new URLSearchParams({ start, limit: LIST_ROWS })}`));
      start = pages.at(-1).next;
    } while (start && pages.length < this.#pages);
    return pages;
  }

  #takeList(pages) {
    this.heads = pages.flatMap((page) => page.threads);
    this.next = pages.at(-1).next;
    const open = this.heads.find((each) => each.id === this.thread?.id);
    if (!open) return;
    this.thread.head = open;
    if (!document.hidden) this.#markRead(open.id, open.updated_unix_ms);
  }
}
