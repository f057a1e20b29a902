// One thread: following it, and everything that the user can do to it. Any gateway can continue from a position, and
// every change is safe to repeat, so a failover needs nothing but retries.
import { encodeFile, loadFile } from "./files.js";
import { pause } from "./gateway.js";
import { Transcript } from "./transcript.js";

/** `crypto.randomUUID` exists only with HTTPS or on localhost. */
export function newId() {
  return Array.from(crypto.getRandomValues(new Uint8Array(8)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

export function isRandomId(id) {
  return /^[0-9a-f]{16}$/.test(id);
}

/** Return the ids of the threads for which this tab was sending a message when it was reloaded. */
export function threadsWithUnsent(user) {
  const prefix = `unsent/${user}/`;
  const keys = Object.keys(sessionStorage).filter((key) => key.startsWith(prefix));
  return keys.map((key) => key.slice(prefix.length));
}

function hasSameContent(message, other) {
  if (message.text !== other.text || message.files.length !== other.files.length) return false;
  return message.files.every((file) => other.files.includes(file));
}

export class Thread {
  transcript = new Transcript();
  /** Its title, task and so on, once it exists. */
  head = null;
  isLoaded = false;
  isReconnecting = false;
  /** The files for the next message. */
  files = [];
  /** The messages that the user has sent, and that are not in the transcript yet. */
  outbox = [];
  /** The position and the new text of the message that is being edited. */
  editing = null;
  /** The turns that rewinds have hidden and the user has asked to see, by the rewind's position. */
  replaced = new Map();
  error = "";

  #chat;
  #path;
  #following = null;
  #posting = Promise.resolve();
  /** The refused message that is back in the composer. An earlier try may have stored it. */
  #returned = null;
  #underWay = new Set();

  constructor(chat, id) {
    this.id = id;
    this.#chat = chat;
    this.#path = `v1/threads/${encodeURIComponent(id)}`;
  }

  /** What the user has typed and not sent. It survives a reload. */
  get typed() {
    return sessionStorage.getItem(`typed/${this.#chat.user}/${this.id}`) ?? "";
  }

  set typed(text) {
    sessionStorage.setItem(`typed/${this.#chat.user}/${this.id}`, text);
  }

  get #task() {
    return this.head?.task || this.#chat.task;
  }

  // Reading

  /** Keep the transcript current until `unfollow`. */
  async follow() {
    this.unfollow();
    this.#following = new AbortController();
    const { signal } = this.#following;
    while (!signal.aborted) {
      try {
        if (!this.isLoaded) await this.#load(signal);
        await this.#readStream(signal);
      } catch (error) {
        if (error.status === 400) return this.#chat.forget(this); // The address has an invalid id.
      }
      if (signal.aborted) return;
      this.isReconnecting = true;
      this.#chat.onChange();
      await pause();
    }
  }

  unfollow() {
    this.#following?.abort();
  }

  async #load(signal) {
    const page = await this.#chat.gateway.call("GET", `${this.#path}?view=visible`).catch((error) => {
      if (error.status !== 404) throw error;
    });
    signal.throwIfAborted();
    this.transcript = new Transcript(page);
    this.head = page?.thread;
    this.isLoaded = true;
  }

  async #readStream(signal) {
    const path = `${this.#path}/events?after=${this.transcript.position}`;
    for await (const { type, data } of this.#chat.gateway.follow(path, signal)) {
      if (type === "error") {
        if (JSON.parse(data).code === "Refused") this.#chat.forget(this); // It has been deleted.
        return;
      }
      this.isReconnecting = false;
      if (data) {
        const event = JSON.parse(data);
        this.transcript.add(event);
        this.#chat.noteEvent(this, event);
      }
      this.#tidyOutbox();
      this.#chat.onChange();
    }
  }

  loadEarlier() {
    return this.#act("load", async () => {
      this.transcript.addEarlier(await this.#call("GET", `?view=visible&before=${this.transcript.events[0].position}`));
    });
  }

  loadReplaced({ position, covers }) {
    if (this.replaced.has(position)) return;
    return this.#act(`load ${position}`, async () => {
      const page = await this.#call("GET", `?after=${covers.start - 1}&before=${covers.end}&limit=1000`);
      const hidden = new Transcript();
      hidden.events = page.events.filter((each) => each.superseded_by === position);
      this.replaced.set(position, hidden.turns());
    });
  }

  // Writing

  attach(added) {
    const files = [...this.files, ...added];
    const bytes = files.reduce((sum, file) => sum + file.size, 0);
    const { attachments_max, attachment_bytes_max } = this.#chat.session;
    if (files.length > attachments_max || bytes > attachment_bytes_max) {
      this.error = `A message can have up to ${attachments_max} files, of ${attachment_bytes_max >> 20} MB together.`;
    } else {
      this.error = "";
      this.files = files;
    }
    this.#chat.onChange();
  }

  get canSend() {
    return Boolean(this.typed.trim() || this.files.length);
  }

  send() {
    if (!this.canSend) return;
    const message = { id: newId(), task: this.#task, text: this.typed.trimEnd(), files: this.files, position: Infinity };
    // The cluster stores a message only once for each id.
    if (this.#returned && hasSameContent(message, this.#returned)) message.id = this.#returned.id;
    this.#returned = null;
    this.typed = "";
    this.files = [];
    this.error = "";
    // The agent must not go on during a slow upload. The message still follows, and stops that upload's turn.
    if (this.hasUnsent && this.#isStop(message)) this.stop();
    this.#enqueue(message);
  }

  #isStop({ text, files }) {
    return !files.length && new RegExp(this.#chat.session.stop_pattern, "i").test(text);
  }

  #enqueue(message) {
    this.outbox.push(message);
    // One at a time, so that retries cannot change their order.
    this.#posting = this.#posting.then(() => this.#post(message));
    this.#saveUnsent();
  }

  get #unsentKey() {
    return `unsent/${this.#chat.user}/${this.id}`;
  }

  /** Keep the messages for a reload until the cluster has confirmed them. Their files would not fit. */
  #saveUnsent() {
    const unsent = this.outbox.filter((each) => each.position === Infinity);
    const saved = unsent.map(({ id, task, text, files, lostFiles }) => {
      return { id, task, text, lostFiles: lostFiles ?? files.map((each) => each.name) };
    });
    if (saved.length) sessionStorage.setItem(this.#unsentKey, JSON.stringify(saved));
    else sessionStorage.removeItem(this.#unsentKey);
  }

  /** Send again what a reload has interrupted. The ids stay, so nothing is stored twice. */
  resend() {
    for (const saved of JSON.parse(sessionStorage.getItem(this.#unsentKey))) {
      this.#enqueue({ ...saved, files: [], position: Infinity });
    }
  }

  async #post(message) {
    if (!this.outbox.includes(message)) return; // It has returned to the composer with an earlier one.
    try {
      if (message.lostFiles?.length) throw new Error(`the page was reloaded. Please attach ${message.lostFiles.join(", ")} again.`);
      const attachments = await Promise.all(message.files.map(encodeFile));
      const posted = await this.#call("POST", "/messages", { task: message.task, id: message.id, text: message.text, attachments });
      message.position = posted.position;
      this.#tidyOutbox();
    } catch (error) {
      const hasArrived = !this.outbox.includes(message);
      if (!hasArrived) this.#returnToComposer(message, error);
    }
    this.#chat.onChange();
  }

  /** Give a message back to the user, with those behind it, which must not overtake it. */
  #returnToComposer(message, error) {
    const unsent = this.outbox.splice(this.outbox.indexOf(message));
    this.#saveUnsent();
    this.typed = [...unsent.map((each) => each.text), this.typed].filter(Boolean).join("\n\n");
    this.files = [...unsent.flatMap((each) => each.files), ...this.files];
    this.error = error.isDefinite === false ? error.message : `Not sent: ${error.message}`;
    this.#returned = message;
  }

  /** Undo the return of a message that was stored after all. What the user has changed since then stays. */
  #undoReturn() {
    const composed = { text: this.typed.trimEnd(), files: this.files };
    if (hasSameContent(composed, this.#returned)) {
      this.typed = "";
      this.files = [];
    }
    this.error = "";
    this.#returned = null;
  }

  get hasUnsent() {
    return this.outbox.some((each) => each.position === Infinity);
  }

  /** The stream and the response to the post can arrive in either order. */
  #tidyOutbox() {
    const { events, position } = this.transcript;
    const hasArrived = (message) => message.position <= position || events.some((each) => each.id === message.id);
    this.outbox = this.outbox.filter((each) => !hasArrived(each));
    this.#saveUnsent();
    if (this.#returned && hasArrived(this.#returned)) this.#undoReturn();
  }

  /** Replace a message with the edited text, and keep its files. */
  saveEdit(message) {
    const { text } = this.editing;
    const edit = { task: this.#task, id: newId(), text, replaces: message.position, seen: this.transcript.position };
    const postedAgain = async (each) => (each.url.startsWith("/") ? encodeFile(await loadFile(this.#chat.gateway, each)) : each);
    return this.#act("rewind", async () => {
      const attachments = await Promise.all((message.attachments ?? []).map(postedAgain));
      await this.#call("POST", "/messages", { ...edit, attachments });
      this.editing = null;
    });
  }

  regenerate(position) {
    const request = { task: this.#task, position, seen: this.transcript.position };
    return this.#act("rewind", () => this.#call("POST", "/regenerate", request));
  }

  answer(approval, value) {
    return this.#act(approval.id, async () => {
      await this.#call("POST", `/approvals/${encodeURIComponent(approval.id)}`, value).catch((error) => {
        // An earlier try may have closed it. The transcript shows which answer has counted.
        if (error.status !== 409) throw error;
      });
    });
  }

  stop() {
    // Naming the turns keeps a late retry from stopping a newer one. The last goes first, or it would start.
    const turns = [...this.transcript.unfinished.keys()].reverse();
    return this.#act("stop", async () => {
      for (const turn of turns) await this.#call("POST", `/stop?turn=${encodeURIComponent(turn)}`);
    });
  }

  rename(title) {
    return this.#act("rename", async () => {
      this.head = await this.#call("PATCH", "", { title });
      await this.#chat.refreshList();
    });
  }

  delete() {
    return this.#act("delete", async () => {
      await this.#call("DELETE", "");
      this.#chat.forget(this);
    });
  }

  #call(method, path, value) {
    return this.#chat.gateway.callWithRetries(method, this.#path + path, value);
  }

  /** Run an action unless one of its kind is under way, and show its error. */
  async #act(kind, action) {
    if (this.#underWay.has(kind)) return;
    this.#underWay.add(kind);
    this.error = "";
    try {
      await action();
    } catch (error) {
      this.error = error.message;
    }
    this.#underWay.delete(kind);
    this.#chat.onChange();
  }
}
