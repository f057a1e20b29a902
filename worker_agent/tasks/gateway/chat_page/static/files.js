// Attachments. A blob has this page's origin, so only the types below keep theirs: SVG or HTML could run a script.
import { icon } from "./shared/icons.js";
import { html, nothing, render } from "./shared/vendor/lit-html/lit-html.js";

const IMAGE_TYPES = ["image/avif", "image/gif", "image/jpeg", "image/png", "image/webp"];
const AUDIO_TYPES = ["audio/mp4", "audio/mpeg", "audio/ogg", "audio/wav", "audio/webm", "audio/x-wav"];
const BINARY = "application/octet-stream";
const LOADING = "(loading)";
const NOT_LOADED = "(not loaded; try again)";

/** Return a file in the form that a posted message has. */
export function encodeFile(file) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve({ data: reader.result.split(",")[1] ?? "", media_type: file.type || BINARY, filename: file.name });
    reader.onerror = () => reject(new Error(`${file.name} cannot be read`));
    reader.readAsDataURL(file);
  });
}

export async function loadFile(gateway, { url, filename, media_type }) {
  const response = await gateway.fetch(`.${url}`);
  return new File([await response.blob()], filename, { type: media_type });
}

/** Shows its `attachment`. A picture or a recording is loaded when it comes into view, and any other file on a click. */
class StoredFile extends HTMLElement {
  #url = "";
  #note = "";
  #isUnreadable = false;
  #observer = new IntersectionObserver((entries) => {
    if (!entries.some((each) => each.isIntersecting)) return;
    this.#observer.disconnect();
    this.#load();
  });

  get #isMedia() {
    return [...IMAGE_TYPES, ...AUDIO_TYPES].includes(this.attachment.media_type);
  }

  get #name() {
    return this.attachment.filename || "file";
  }

  connectedCallback() {
    this.#draw();
    if (this.#isMedia) this.#observer.observe(this);
  }

  disconnectedCallback() {
    this.#observer.disconnect();
    URL.revokeObjectURL(this.#url);
    this.#url = "";
    this.#isUnreadable = false; // Revoking the address can also cause an error.
  }

  /** The button is the same element in every state, so it keeps the focus. */
  #draw() {
    const isShown = this.#isMedia && this.#url && !this.#isUnreadable;
    const title = this.#note === NOT_LOADED ? "Try again" : "Download";
    const label = html`${icon(isShown ? "down" : "file")}${this.#name} ${this.#note}`;
    const button = html`<button type="button" class="file" title=${title} @click=${() => this.#onClick()}>${label}</button>`;
    render(html`<div class="attachment">${isShown ? this.#media() : nothing}${button}</div>`, this);
  }

  #media() {
    const onError = () => {
      this.#isUnreadable = true;
      this.#draw();
    };
    if (AUDIO_TYPES.includes(this.attachment.media_type)) {
      return html`<audio controls src=${this.#url} aria-label=${this.#name} @error=${onError}></audio>`;
    }
    return html`<a href=${this.#url} target="_blank"><img src=${this.#url} alt=${this.#name} @error=${onError}></a>`;
  }

  /** Put the content at `#url`, or say that this has failed. */
  async #load() {
    if (this.#url) return;
    this.#note = LOADING;
    this.#draw();
    const file = await loadFile(this.gateway, this.attachment).catch(() => null);
    // A click can start a second request while the first is under way.
    if (file) this.#url ||= URL.createObjectURL(this.#isMedia ? file : new Blob([file], { type: BINARY }));
    this.#note = this.#url ? "" : NOT_LOADED;
    this.#draw();
  }

  /** Trying again repeats what has failed, which for a picture or a recording was to show it. */
  async #onClick() {
    const isDownload = !(this.#isMedia && this.#note === NOT_LOADED);
    await this.#load();
    if (isDownload && this.#url) Object.assign(document.createElement("a"), { href: this.#url, download: this.#name }).click();
  }
}

customElements.define("stored-file", StoredFile);
