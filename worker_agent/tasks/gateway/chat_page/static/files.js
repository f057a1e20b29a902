// Attachments. A blob has this page's origin, so only the types below keep theirs: SVG or HTML could run a script.
import { icon } from "./shared/icons.js";
import { html, render } from "./shared/vendor/lit-html/lit-html.js";

const IMAGE_TYPES = ["image/avif", "image/gif", "image/jpeg", "image/png", "image/webp"];
const AUDIO_TYPES = ["audio/mp4", "audio/mpeg", "audio/ogg", "audio/wav", "audio/webm", "audio/x-wav"];
const BINARY = "application/octet-stream";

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
  #observer = new IntersectionObserver((entries) => entries.some((each) => each.isIntersecting) && this.#showMedia());

  get #isMedia() {
    return [...IMAGE_TYPES, ...AUDIO_TYPES].includes(this.attachment.media_type);
  }

  get #name() {
    return this.attachment.filename || "file";
  }

  connectedCallback() {
    this.#showName();
    if (this.#isMedia) this.#observer.observe(this);
  }

  disconnectedCallback() {
    this.#observer.disconnect();
    URL.revokeObjectURL(this.#url);
    this.#url = "";
  }

  #showName(note = "") {
    render(html`<button type="button" class="file" title="Download" @click=${() => this.#save()}>${icon("file")}${this.#name} ${note}</button>`, this);
  }

  /** Return whether the content is at `#url`. */
  async #load() {
    if (this.#url) return true;
    try {
      const file = await loadFile(this.gateway, this.attachment);
      this.#url = URL.createObjectURL(this.#isMedia ? file : new Blob([file], { type: BINARY }));
      this.#showName();
    } catch {
      this.#showName("(not loaded; try again)");
    }
    return Boolean(this.#url);
  }

  async #showMedia() {
    this.#observer.disconnect();
    if (!(await this.#load())) return;
    const onError = () => this.#showName();
    if (AUDIO_TYPES.includes(this.attachment.media_type)) {
      render(html`<audio controls src=${this.#url} aria-label=${this.#name} @error=${onError}></audio>`, this);
    } else {
      render(html`<a href=${this.#url} target="_blank"><img src=${this.#url} alt=${this.#name} @error=${onError}></a>`, this);
    }
  }

  async #save() {
    if (await this.#load()) Object.assign(document.createElement("a"), { href: this.#url, download: this.#name }).click();
  }
}

customElements.define("stored-file", StoredFile);
