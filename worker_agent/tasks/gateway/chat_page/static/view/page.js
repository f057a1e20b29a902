// Draws the whole page from the state in chat.js. lit-html changes only what differs.
import { repeat } from "../shared/vendor/lit-html/directives/repeat.js";
import { html, nothing, render } from "../shared/vendor/lit-html/lit-html.js";
import { composer, takeFiles } from "./composer.js";
import { fill, fillArea, onEscape } from "./fields.js";
import { header } from "./header.js";
import { menu, setMenu } from "./menu.js";
import { LOGO, titleOf } from "./names.js";
import { $, show } from "./screen.js";
import { cancelEdit, conversation } from "./turns.js";

let shownChat = null;

addEventListener("submit", (event) => event.preventDefault());
addEventListener("keydown", onEscape(() => shownChat && goBack(shownChat)));

export function showChat(chat) {
  show(() => paint(chat));
  shownChat = chat;
}

/** Show a message in place of the chat. */
export function showMessage(title, text = "", command = "") {
  const details = html`<p>${text}</p>${command ? html`<code>${command}</code>` : nothing}`;
  shownChat = null;
  document.title = "Chat";
  show(() => render(html`<main class="welcome">${LOGO}<h1>${title}</h1>${details}</main>`, document.body));
}

function goBack(chat) {
  if ($("dialog")) return; // It closes by itself.
  if (chat.isMenuOpen) setMenu(chat, false);
  else if (chat.thread.draft.edit) cancelEdit(chat.thread);
}

function paint(chat) {
  const { thread } = chat;
  render(page(chat, thread), document.body);
  fillArea($("#message"), thread.draft.text);
  fillArea($("#edited"), thread.draft.edit?.text);
  fill($("#title"), thread.draft.title);
  fill($("#search"), chat.search.query);
  const unread = chat.heads.filter((each) => chat.isUnread(each)).length;
  document.title = (unread ? `(${unread}) ` : "") + titleOf(thread.head);
  if (thread.found?.isNew && $(".found")) {
    thread.found.isNew = false;
    $("following-scroller").reveal($(".found"));
  }
}

function page(chat, thread) {
  const onDragOver = (event) => event.dataTransfer.types.includes("Files") && event.preventDefault();
  const onDrop = (event) => takeFiles(thread, event, event.dataTransfer);
  return html`<div class="app" ?data-menu=${chat.isMenuOpen} @dragover=${onDragOver} @drop=${onDrop}>
    ${menu(chat)}
    <div class="shade" @click=${() => setMenu(chat, false)}></div>
    <main ?inert=${chat.isMenuOpen}>
      ${header(chat, thread)} ${repeat([thread], (each) => each, (each) => conversation(chat, each))} ${composer(chat, thread)}
    </main>
    <div class="spoken" aria-live="polite">${chat.announcement}</div>
  </div>`;
}
