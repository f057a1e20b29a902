// Show a model's text, which a stranger may have dictated. Three layers keep it from running or fetching anything:
// the parser escapes HTML and makes images into links, DOMPurify keeps only the tags below, and the page has a
// content security policy.
import { linkNote, parser, SAFE_URL } from "./parser.js";
import { patchChildren } from "./patch.js";
import { Reveal, roundUpToGrapheme } from "./reveal.js";
import { makeScrollable } from "./scrolling_table.js";
import DOMPurify from "./vendor/dompurify/purify.es.mjs";
import { html } from "./vendor/lit-html/lit-html.js";

const ALLOWED = {
  ALLOWED_TAGS: "a blockquote br code em h1 h2 h3 h4 h5 h6 hr li ol p pre s strong table tbody td th thead tr ul".split(" "),
  ALLOWED_ATTR: ["align", "href", "value"],
  ALLOW_ARIA_ATTR: false,
  ALLOW_DATA_ATTR: false,
  RETURN_DOM_FRAGMENT: true,
};
/** A longer number, such as the whole answer "1024.", would be cut off in the margin of its list. */
const HANGING_NUMBER_MAX = 99;
const COPIED_MS = 1500;
const reducedMotion = matchMedia("(prefers-reduced-motion)");

function toFragment(text) {
  const fragment = DOMPurify.sanitize(parser.render(text), ALLOWED);
  for (const link of fragment.querySelectorAll("a")) {
    Object.assign(link, { target: "_blank", rel: "noopener noreferrer", title: link.href });
    link.after(linkNote(link.textContent, link.getAttribute("href") ?? ""));
  }
  for (const scrollable of fragment.querySelectorAll("pre code")) scrollable.tabIndex = 0;
  fragment.querySelectorAll("table").forEach(makeScrollable);
  for (const item of fragment.querySelectorAll("li")) {
    if (item.value > HANGING_NUMBER_MAX) item.className = "long-number";
  }
  for (const block of fragment.children) block.dir = "auto";
  return fragment;
}

function addCopyButton(block) {
  const button = Object.assign(document.createElement("button"), { type: "button", ariaLabel: "Copy code" });
  button.addEventListener("click", () => copy(button.previousSibling.textContent, button));
  block.append(button);
}

/** Put a text on the clipboard, and let a button confirm that. */
export async function copy(text, button) {
  await navigator.clipboard.writeText(text);
  button.classList.add("copied");
  setTimeout(() => button.classList.remove("copied"), COPIED_MS);
}

/** Return a copy of a fragment that ends after `length` code units of its text. */
function copyPrefix(fragment, length) {
  const range = new Range();
  range.selectNodeContents(fragment);
  const texts = document.createTreeWalker(fragment, NodeFilter.SHOW_TEXT);
  let remaining = length;
  while (texts.nextNode()) {
    const node = texts.currentNode;
    if (remaining <= node.length) {
      range.setEnd(node, roundUpToGrapheme(node.data, remaining));
      break;
    }
    remaining -= node.length;
  }
  return range.cloneContents();
}

/** It reveals the rendered text and not the source, so a piece is parsed once, and its markup is never cut in half. */
class MarkdownText extends HTMLElement {
  #text = null;
  #draft = null;
  #fragment = null;
  #reveal = null;
  #frame = 0;

  set content({ text, draft }) {
    if (text === this.#text && draft === this.#draft) return;
    const isContinued = draft !== null && draft === this.#draft;
    this.#text = text;
    this.#draft = draft;
    this.#fragment = toFragment(text);
    const length = this.#fragment.textContent.trimEnd().length;
    if (isContinued && !reducedMotion.matches) this.#reveal.update(length, performance.now());
    else this.#reveal = new Reveal(length, performance.now());
    this.#draw();
  }

  #draw() {
    cancelAnimationFrame(this.#frame);
    const nowMs = performance.now();
    let shown = this.#fragment;
    if (this.#reveal.isDoneAt(nowMs)) {
      this.#fragment = null; // Patching moves its nodes into the page.
    } else {
      shown = copyPrefix(this.#fragment, this.#reveal.lengthAt(nowMs));
      this.#frame = requestAnimationFrame(() => this.#draw());
    }
    // The buttons come last, because a copy of a node has no listeners.
    if (navigator.clipboard) shown.querySelectorAll("pre").forEach(addCopyButton);
    patchChildren(this, shown);
  }
}

customElements.define("markdown-text", MarkdownText);

/** Show a text at once. While `draft` stays the same object, what is added to the text is revealed evenly. */
export function markdown(text, draft = null) {
  return html`<markdown-text .content=${{ text, draft }}></markdown-text>`;
}

/** Return a link to another site, or only its label if the address could run a script. */
export function externalLink(url, label) {
  if (!SAFE_URL.test(url)) return label;
  return html`<a href=${url} title=${url} target="_blank" rel="noopener noreferrer">${label}</a>${linkNote(label, url)}`;
}

/** Show every character of a text, with its addresses as links. Markdown could hide a part of it. */
export function verbatim(text) {
  const parts = [];
  let end = 0;
  for (const match of parser.linkify.match(text) ?? []) {
    parts.push(text.slice(end, match.index), externalLink(match.url, match.raw));
    end = match.lastIndex;
  }
  return html`<div class="verbatim" dir="auto">${parts}${text.slice(end)}</div>`;
}
