// Follows one thread. Any gateway can continue from a position, so a failover needs nothing but retries.
//
// A deleted thread can begin again under its id, and then uses the same positions. Its time of creation tells the two
// apart, so the page compares that before it continues from a position, and with each list of threads.
import { Actions } from "./actions.js";
import { Draft } from "./draft.js";
import { pause } from "./gateway.js";
import { ThreadStorage } from "./storage.js";
import { Transcript } from "./transcript.js";

export class Thread {
  transcript = new Transcript();
  /** Its title, task and so on, once it exists. */
  head = null;
  isLoaded = false;
  isReconnecting = false;
  /** The turns that rewinds have hidden and the user has asked to see, by the rewind's position. */
  replaced = new Map();
  /** The result of a search: its `position`, whether it `isNew` to the view, and its `hiddenEvent` if it is superseded. */
  found = null;

  #chat;
  #path;
  #following = null;
  /** When the thread that `transcript` belongs to was created, or 0 while that is empty. */
  #transcriptCreatedMs = 0;
  /** The position of a message to load and show, or 0. */
  #soughtPosition = 0;

  constructor(chat, id) {
    const storage = new ThreadStorage(chat.user, id);
    this.id = id;
    this.gateway = chat.gateway;
    this.session = chat.session;
    this.draft = new Draft(storage);
    this.actions = new Actions(this, storage);
    this.#chat = chat;
    this.#path = `v1/threads/${encodeURIComponent(id)}`;
  }

  get task() {
    return this.head?.task || this.#chat.task;
  }

  /** When the thread that the user sees was created. */
  get createdMs() {
    return this.#transcriptCreatedMs || this.head?.created_unix_ms;
  }

  /** Make one request below the thread's path. */
  call(method, path, value, signal) {
    return this.gateway.call(method, this.#path + path, value, signal);
  }

  /** Return the head of the thread that has this id now, or undefined. */
  async readHead(signal) {
    const page = await this.#readIfExists("?before=1", signal);
    return page?.thread;
  }

  #readIfExists(query, signal) {
    return this.call("GET", query, undefined, signal).catch((error) => {
      if (error.status !== 404) throw error;
    });
  }

  // Following

  /** Keep the transcript current until `unfollow`. */
  async follow() {
    this.unfollow();
    this.#following = new AbortController();
    const { signal } = this.#following;
    while (!signal.aborted) {
      try {
        await this.#checkIdentity(signal);
        if (!this.isLoaded || this.#soughtPosition) await this.#load(signal);
        await this.#readStream(signal);
      } catch (error) {
        if (error.status === 400) return this.#chat.reject(this);
      }
      if (signal.aborted) return;
      this.isReconnecting = true;
      this.onChange();
      await pause();
    }
  }

  unfollow() {
    this.#following?.abort();
  }

  /** Have the next `follow` show the message at a position, or none for 0. */
  seek(position) {
    this.#soughtPosition = position;
    this.found = null;
  }

  async #checkIdentity(signal) {
    if (!this.#transcriptCreatedMs) return;
    const head = await this.readHead(signal);
    signal.throwIfAborted();
    if (head?.created_unix_ms !== this.#transcriptCreatedMs) this.#onDeletedElsewhere();
    signal.throwIfAborted();
  }

  async #load(signal) {
    const page = await this.#readIfExists("?view=visible", signal);
    const transcript = new Transcript(page);
    const sought = this.#soughtPosition;
    const oldestNeeded = Math.min(sought || Infinity, this.draft.edit?.position ?? Infinity);
    while (transcript.hasEarlier && transcript.events[0].position > oldestNeeded) {
      const query = `?view=visible&before=${transcript.events[0].position}&limit=1000`;
      transcript.addEarlier(await this.call("GET", query, undefined, signal));
    }
    // A search also finds what precedes a reset.
    const isHidden = sought && !transcript.events.some((each) => each.position === sought);
    const hidden = isHidden ? await this.#readIfExists(`?after=${sought - 1}&limit=1`, signal) : null;
    signal.throwIfAborted();

    this.transcript = transcript;
    this.head = page?.thread;
    this.#transcriptCreatedMs = page?.thread.created_unix_ms ?? 0;
    this.isLoaded = true;
    this.#soughtPosition = 0;
    if (sought) this.found = { position: sought, isNew: true, hiddenEvent: hidden?.events[0] };
    if (isHidden && !this.found.hiddenEvent) this.actions.notify("The message that was found has been deleted since.");
    this.actions.settle();
    this.onChange();
  }

  async #readStream(signal) {
    const path = `${this.#path}/events?after=${this.transcript.position}`;
    for await (const { type, data } of this.gateway.follow(path, signal)) {
      if (type === "error") {
        if (JSON.parse(data).code !== "Refused") return;
        // A thread that the page has never been able to read belongs to a task that the token does not list.
        return this.#transcriptCreatedMs ? this.#onDeletedElsewhere() : this.#chat.reject(this);
      }
      this.isReconnecting = false;
      if (data) {
        const event = JSON.parse(data);
        if (event.position === 1) this.#transcriptCreatedMs = event.unix_ms;
        this.transcript.add(event);
        this.#chat.noteEvent(this, event);
      }
      this.actions.settle();
      this.onChange();
    }
  }

  /** Take the thread's entry in a list, which may be older than the transcript. */
  takeHead(head) {
    if (head.created_unix_ms < this.#transcriptCreatedMs) return;
    if (this.#transcriptCreatedMs && head.created_unix_ms > this.#transcriptCreatedMs) this.#onDeletedElsewhere();
    this.head = head;
  }

  // Deletion

  /** The page stays here, so that the user keeps the draft. Sending that begins the thread again. */
  #onDeletedElsewhere() {
    if (!this.actions.find("delete")) this.actions.notify("The earlier messages are gone, because this chat was deleted elsewhere.");
    this.#clear();
    if (this.#following && !this.#following.signal.aborted) this.follow();
    this.#chat.refreshList();
    this.onChange();
  }

  #clear() {
    this.transcript = new Transcript();
    this.head = null;
    this.isLoaded = false;
    this.replaced = new Map();
    this.found = null;
    this.draft.title = null;
    this.#transcriptCreatedMs = 0;
    this.actions.forgetConfirmed();
  }

  // Changes

  /** Do what follows from an action that has taken effect. */
  onApplied(action) {
    if (action.kind === "edit") {
      this.draft.edit = null;
    } else if (action.kind === "rename") {
      this.draft.title = null;
      this.head = action.result;
      this.#chat.refreshList();
    } else if (action.kind === "delete") {
      this.draft.edit = null;
      this.#clear();
      this.#chat.leave(this);
    }
  }

  onChange() {
    this.#rescueEdit();
    this.#chat.onChange();
  }

  /** Move an edit to the composer once its message has been replaced or deleted. */
  #rescueEdit() {
    const { edit } = this.draft;
    if (!edit || !this.isLoaded || this.actions.find("edit") || this.actions.find("delete")) return;
    if (this.transcript.events.some((each) => each.position === edit.position && each.unix_ms === edit.unixMs)) return;
    this.draft.edit = null;
    this.draft.takeBack([edit]);
    this.actions.notify("The message that you were editing is gone. Your text is kept below.");
  }

  // Reading more

  loadEarlier() {
    const { transcript } = this;
    return this.#readMore(`?view=visible&before=${transcript.events[0].position}`, (page) => transcript.addEarlier(page));
  }

  loadReplaced({ position, covers }) {
    const { replaced } = this;
    if (replaced.has(position)) return;
    return this.#readMore(`?after=${covers.start - 1}&before=${covers.end}&limit=1000`, (page) => {
      const hidden = new Transcript();
      hidden.events = page.events.filter((each) => each.superseded_by === position);
      replaced.set(position, hidden.turns());
    });
  }

  async #readMore(query, take) {
    try {
      take(await this.gateway.callWithRetries("GET", this.#path + query));
    } catch (error) {
      this.actions.notify(`Not loaded: ${error.message}`, { isFailure: true });
    }
    this.onChange();
  }
}
