// Show a model's text, which a stranger may have dictated. Three layers keep it from running or fetching anything:
// the parser escapes HTML and makes images into links, DOMPurify keeps only the tags below, and the page has a
// content security policy.
import { patchChildren } from "./patch.js";
import DOMPurify from "./vendor/dompurify/purify.es.mjs";
import { html } from "./vendor/lit-html/lit-html.js";
import MarkdownIt from "./vendor/markdown-it/markdown-it.esm.min.mjs";

const SAFE_URL = /^(https?:\/\/|mailto:)/i;
const ALLOWED = {
  ALLOWED_TAGS: "a blockquote br code em h1 h2 h3 h4 h5 h6 hr li ol p pre s strong table tbody td th thead tr ul".split(" "),
  ALLOWED_ATTR: ["align", "href", "start"],
  ALLOW_ARIA_ATTR: false,
  ALLOW_DATA_ATTR: false,
  RETURN_DOM_FRAGMENT: true,
};
const COPIED_MS = 1500;

const parser = new MarkdownIt({ html: false, linkify: true, breaks: true });
const { escapeHtml } = parser.utils;
parser.validateLink = (url) => SAFE_URL.test(url);
parser.renderer.rules.image = (tokens, index) => {
  const url = tokens[index].attrGet("src");
  return `<a href="${escapeHtml(url)}">Image: ${escapeHtml(tokens[index].content || url)}</a>`;
};
parser.renderer.rules.th_open = alignedCell;
parser.renderer.rules.td_open = alignedCell;

/** The parser would align it with an inline style, which the policy forbids. */
function alignedCell(tokens, index) {
  const side = tokens[index].attrGet("style")?.replace("text-align:", "");
  return side ? `<${tokens[index].tag} align="${side}">` : `<${tokens[index].tag}>`;
}

function toFragment(text) {
  const fragment = DOMPurify.sanitize(parser.render(text), ALLOWED);
  for (const link of fragment.querySelectorAll("a")) {
    Object.assign(link, { target: "_blank", rel: "noopener noreferrer", title: link.href });
  }
  for (const block of fragment.children) block.dir = "auto";
  if (navigator.clipboard) fragment.querySelectorAll("pre").forEach(addCopyButton);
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

customElements.define(
  "markdown-text",
  class extends HTMLElement {
    set text(value) {
      patchChildren(this, toFragment(value));
    }
  },
);

export function markdown(text) {
  return html`<markdown-text .text=${text}></markdown-text>`;
}

/** Return a link to another site, or only its content if the address could run a script. */
export function externalLink(url, content) {
  if (!SAFE_URL.test(url)) return content;
  return html`<a href=${url} title=${url} target="_blank" rel="noopener noreferrer">${content}</a>`;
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
