// A signed-in user's list of threads, and which of them is open.
import { newId } from "./ids.js";
import { Search } from "./search.js";
import { hasOverflowed, storedThreadIds } from "./storage.js";
import { Thread } from "./thread.js";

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
  search = new Search(this);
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

  async start(id, position) {
    this.#takeList([await this.gateway.callWithRetries("GET", `v1/threads?limit=${LIST_ROWS}`)]);
    const [latest] = this.heads;
    if (this.session.tasks.includes(latest?.task)) this.task = latest.task;
    // What was there before this browser first signed in is not news.
    localStorage[`read/${this.user}`] ??= latest?.updated_unix_ms ?? 0;
    // In a channel's thread, each reply would also go out as an SMS or a mail, or be worded for a call.
    const latestOwn = this.heads.find((each) => !this.session.channel_threads.includes(each.id));
    for (const each of storedThreadIds(this.user)) this.#find(each).actions.resume();
    this.open(id ?? latestOwn?.id ?? FIRST_THREAD, position);
  }

  close() {
    this.#isClosed = true;
    this.thread?.unfollow();
  }

  /** The threads that this tab has opened, or has a draft or a pending action for. */
  get threads() {
    return [...this.#threads.values()];
  }

  #find(id) {
    if (!this.#threads.has(id)) this.#threads.set(id, new Thread(this, id));
    return this.#threads.get(id);
  }

  /** Open a thread at the message with a position, or else at its end. */
  open(id, position = 0) {
    this.thread?.unfollow();
    this.thread = this.#find(id);
    this.thread.seek(position);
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

  /** Leave a thread that the user has deleted. */
  leave(thread) {
    this.heads = this.heads.filter((each) => each.id !== thread.id);
    if (thread === this.thread) this.open(newId());
    else this.refreshList();
  }

  /** Leave a thread whose id is invalid, or that the token may not read, and take its draft along. */
  reject(thread) {
    if (thread !== this.thread) return;
    this.open(newId());
    this.thread.draft.takeBack([thread.draft]);
    thread.draft.clearMessage();
    this.thread.actions.notify("That chat cannot be opened, so this is a new one.");
  }

  /** Whether closing or reloading the tab would interrupt an action, or lose files or a text. */
  get hasUnsavedWork() {
    return hasOverflowed() || this.threads.some((each) => each.actions.unconfirmed.length || each.draft.files.length);
  }

  noteEvent(thread, event) {
    if (!event.position) return;
    if (event.position === 1) this.refreshList();
    this.#markRead(thread.id, event.unix_ms);
    if (event.superseded_by) return; // The page does not show it.
    if (["assistant", "notice", "approval", "end"].includes(event.type) && event.text) this.announcement = event.text;
    else if (event.type === "approval") this.announcement = "An approval is waiting for your answer.";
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
    for (const head of this.heads) this.#threads.get(head.id)?.takeHead(head);
    const open = this.heads.find((each) => each.id === this.thread?.id);
    if (open && !document.hidden) this.#markRead(open.id, open.updated_unix_ms);
  }
}
