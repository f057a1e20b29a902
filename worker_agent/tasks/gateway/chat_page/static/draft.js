const PREVIEW_CHARS = 60;

/** Return the beginning of a text, on one line. */
export function preview(text) {
  const characters = [...text.trimStart().slice(0, 2 * PREVIEW_CHARS + 1)];
  const beginning = characters.slice(0, PREVIEW_CHARS).join("").replaceAll(/\s+/g, " ");
  return characters.length > PREVIEW_CHARS ? `${beginning}…` : beginning;
}

/** All that a user has written in one thread and not sent. It outlasts the thread, and but for its files, a reload. */
export class Draft {
  /** The files for the next message. */
  files = [];

  #storage;
  #text;
  #edit;
  #title;

  constructor(storage) {
    this.#storage = storage;
    this.#text = storage.get("typed");
    this.#edit = JSON.parse(storage.get("edit") || "null");
    this.#title = JSON.parse(storage.get("title") || "null");
  }

  /** The text of the next message. */
  get text() {
    return this.#text;
  }

  set text(text) {
    this.#text = text;
    this.#storage.set("typed", text);
  }

  /** The `position` and `unixMs` of the message that is being edited, and its new `text`. Or null. */
  get edit() {
    return this.#edit;
  }

  set edit(edit) {
    this.#edit = edit;
    this.#storage.set("edit", edit ? JSON.stringify(edit) : "");
  }

  /** The new title while the thread is being renamed, or null. */
  get title() {
    return this.#title;
  }

  set title(title) {
    this.#title = title;
    this.#storage.set("title", title === null ? "" : JSON.stringify(title));
  }

  get hasMessage() {
    return Boolean(this.text.trim() || this.files.length);
  }

  /** A few words that identify the draft, or "" if there is none. */
  get summary() {
    return preview(this.text) || preview(this.edit?.text ?? "") || (this.files[0]?.name ?? "");
  }

  /** Return whether the next message would be the same as an earlier one. */
  equals({ text, files }) {
    if (text !== this.text.trimEnd() || files.length !== this.files.length) return false;
    return files.every((file) => this.files.includes(file));
  }

  /** Put messages back, before what the user has written since. */
  takeBack(messages) {
    this.text = [...messages.map((each) => each.text), this.text].filter(Boolean).join("\n\n");
    this.files = [...messages.flatMap((each) => each.files ?? []), ...this.files];
  }

  clearMessage() {
    this.text = "";
    this.files = [];
  }
}
