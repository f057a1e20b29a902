// Draws the whole page from the state in chat.js. lit-html changes only what differs.
import "./scrolling.js";
import { fileName, inWords, turnView, userMessage } from "./shared/conversation.js";
import { icon, iconButton } from "./shared/icons.js";
import { copy } from "./shared/markdown.js";
import { repeat } from "./shared/vendor/lit-html/directives/repeat.js";
import { html, nothing, render } from "./shared/vendor/lit-html/lit-html.js";
import { isRandomId, newId } from "./thread.js";

const $ = (selector) => document.querySelector(selector);
const LOGO = html`<img class="logo" src="chat/static/shared/logo.svg" alt="">`;
const DELETION_QUESTION = "Delete this chat? That cannot be undone. What the assistant has noted or scheduled stays.";
const IME_KEY_CODE = 229;
const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });
const CALENDAR = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });
const touchScreen = matchMedia("(pointer: coarse)");

let chat = null;
let frame = 0;

export function draw(shown = chat) {
  chat = shown;
  cancelAnimationFrame(frame);
  frame = 0;
  if (!chat) return;
  render(page(chat.thread), document.body);
  fill($("#message"), chat.thread.typed);
  if ($("#edited")) fill($("#edited"), chat.thread.editing.text);
  const unread = chat.heads.filter((each) => chat.isUnread(each)).length;
  document.title = (unread ? `(${unread}) ` : "") + titleOf(chat.thread.head);
}

/** Draw at most once per frame. A hidden tab has no frames, but its title still shows. */
export function drawSoon() {
  if (document.hidden) draw();
  else frame ||= requestAnimationFrame(() => draw());
}

/** Show a message in place of the chat. */
export function drawMessage(title, text = "", command = "") {
  chat = null;
  document.title = "Chat";
  const details = html`<p>${text}</p>${command ? html`<code>${command}</code>` : nothing}`;
  render(html`<main class="welcome">${LOGO}<h1>${title}</h1>${details}</main>`, document.body);
}

export function focusComposer() {
  draw();
  if (!touchScreen.matches) $("#message").focus(); // A phone's keyboard would cover the conversation.
}

/** Give a text area its text, and the height for it. Assigning the same text would end a composition. */
function fill(area, text) {
  if (area.value !== text) area.value = text;
  area.parentElement.dataset.text = text;
}

function titleOf(head) {
  if (!head) return "New chat";
  return head.title || (isRandomId(head.id) ? "Untitled chat" : head.id);
}

// Keys

/** Safari ends a composition before it reports the key that did so, and then only the code tells. */
function isComposing(event) {
  return event.isComposing || event.keyCode === IME_KEY_CODE;
}

function submitOnEnter(event) {
  if (event.key !== "Enter" || event.shiftKey || isComposing(event)) return;
  if (touchScreen.matches && !event.ctrlKey && !event.metaKey) return; // A phone has no other way to start a line.
  event.preventDefault();
  event.target.form.requestSubmit();
}

addEventListener("keydown", (event) => {
  if (!chat || event.key !== "Escape" || isComposing(event)) return;
  if (chat.isMenuOpen) setMenu(false);
  else if (chat.thread.editing) cancelEdit();
});
addEventListener("submit", (event) => event.preventDefault());

// Layout

function page(thread) {
  const onDragOver = (event) => event.dataTransfer.types.includes("Files") && event.preventDefault();
  const onDrop = (event) => takeFiles(event, event.dataTransfer);
  return html`<div class="app" ?data-menu=${chat.isMenuOpen} @dragover=${onDragOver} @drop=${onDrop}>
    ${menu()}
    <div class="shade" @click=${() => setMenu(false)}></div>
    <main ?inert=${chat.isMenuOpen}>
      ${header(thread)} ${repeat([thread], (each) => each, conversation)} ${composer(thread)}
    </main>
    <div class="spoken" aria-live="polite">${chat.announcement}</div>
  </div>`;
}

function setMenu(isOpen) {
  chat.isMenuOpen = isOpen;
  draw();
  $(isOpen ? ".new" : ".opener button").focus();
}

function signOut() {
  delete localStorage.chatToken;
  delete localStorage.chatUser;
  sessionStorage.clear();
  location.replace(location.pathname);
}

function menu() {
  return html`<aside>
    <p class="brand">${LOGO}Chat</p>
    <button class="new" @click=${() => location.assign(`#thread=${newId()}`)}>${icon("plus")}New chat</button>
    <nav aria-label="Chats">
      ${repeat(chat.heads, (each) => each.id, threadLink)}
      ${chat.next ? html`<button class="more" @click=${() => chat.showOlder()}>Show older chats</button>` : nothing}
    </nav>
    <footer>
      <span class="avatar" aria-hidden="true">${[...chat.user][0]}</span><span class="name">${chat.user}</span>
      <button id="theme" class="quiet" aria-label="Switch theme" title="Switch theme">${icon("theme")}</button>
      ${iconButton("leave", "Sign out", signOut)}
    </footer>
  </aside>`;
}

function threadLink(head) {
  const isOpen = head.id === chat.thread.id;
  let news = "";
  if (!isOpen && head.turns.some((turn) => turn.needs_answer)) news = "Waiting for an answer";
  if (chat.isUnread(head)) news = "New message";
  const address = `#${new URLSearchParams({ thread: head.id })}`;
  return html`<a href=${address} aria-current=${isOpen ? "page" : nothing} @click=${() => setMenu(false)}>
    <span class="name">${titleOf(head)}</span>
    ${news ? html`<span class="dot" role="img" aria-label=${news} title=${news}></span>` : nothing}
  </a>`;
}

function header(thread) {
  const rename = () => {
    const title = prompt("Name this chat", titleOf(thread.head));
    if (title?.trim()) thread.rename(title);
  };
  const remove = () => confirm(DELETION_QUESTION) && thread.delete();
  const hasNews = chat.heads.some((each) => chat.isUnread(each));
  return html`<header>
    <span class="opener">
      ${iconButton("menu", "Show chats", () => setMenu(true))} ${hasNews ? html`<span class="dot"></span>` : nothing}
    </span>
    <h1 class="name">${thread.isLoaded ? titleOf(thread.head) : ""}</h1>
    <span class="connection" role="status">${thread.isReconnecting ? "Reconnecting…" : ""}</span>
    ${thread.head ? [iconButton("edit", "Rename chat", rename), iconButton("delete", "Delete chat", remove)] : nothing}
  </header>`;
}

// The conversation

function conversation(thread) {
  const turns = thread.transcript.turns();
  const isEmpty = thread.isLoaded && !turns.length && !thread.outbox.length;
  return html`<following-scroller role="region" aria-label="Conversation" tabindex="0">
    <div class="column">
      ${thread.transcript.hasEarlier ? html`<button class="more" @click=${showEarlier}>Show earlier messages</button>` : nothing}
      ${isEmpty ? welcome(thread) : nothing}
      ${repeat(turns, (each) => each.position, (each) => turn(thread, each, each === turns.at(-1)))}
      ${thread.outbox.map(unsentMessage)}
    </div>
  </following-scroller>`;
}

async function showEarlier() {
  const scroller = $("following-scroller");
  await chat.thread.loadEarlier();
  const distanceToEnd = scroller.scrollHeight - scroller.scrollTop;
  draw();
  scroller.scrollTop = scroller.scrollHeight - distanceToEnd;
}

function welcome(thread) {
  const { tasks } = chat.session;
  const choice = html`<label>
    Talk to
    <select @change=${(event) => (chat.task = event.target.value)}>
      ${tasks.map((name) => html`<option ?selected=${name === chat.task}>${name}</option>`)}
    </select>
  </label>`;
  return html`<div class="welcome">${LOGO}<h2>How can I help?</h2>${tasks.length > 1 && !thread.head?.task ? choice : nothing}</div>`;
}

function unsentMessage({ text, files }) {
  const attachments = files.map((file) => ({ filename: file.name }));
  return html`<div class="messages unsent">${userMessage({ text, attachments }, {})}<p class="remark">Sending…</p></div>`;
}

function file(attachment) {
  if (!attachment.url.startsWith("/")) return fileName(attachment);
  const stored = (each) => html`<stored-file .gateway=${chat.gateway} .attachment=${each}></stored-file>`;
  return repeat([attachment], (each) => each.url, stored); // With the key, an element is never reused for another file.
}

function turn(thread, { position, events, isUnfinished, isWorking }, isLast) {
  const parts = {
    file,
    message: (event) => (thread.editing?.position === event.position ? editor(thread, event) : ownMessage(thread, event)),
    rewind: (event) => notUndone(thread, event),
    isOpen: (approval) => thread.transcript.approvals.some((each) => each.id === approval.id),
    answer: (approval, value) => {
      thread.answer(approval, value);
      focusComposer();
    },
  };
  return html`<article class="messages">
    ${turnView(events, parts)}
    ${isWorking ? html`<div class="working" role="img" aria-label="Working"><i></i><i></i><i></i></div>` : nothing}
    ${isUnfinished || events[0].type === "rewind" ? nothing : turnActions(thread, { position, events, isLast })}
  </article>`;
}

function toolList(label, names) {
  return names.length ? html`${label}: <b>${names.map((each) => inWords(each)).join(", ")}</b>.` : nothing;
}

/** Say that an edit or a regeneration has not undone the tool calls that it hides, and offer to show them. */
function notUndone(thread, rewind) {
  const replaced = thread.replaced.get(rewind.position) ?? [];
  const parts = { file, isOpen: () => false, rewind: (event) => notUndone(thread, event) };
  const unapproved = rewind.unapproved_tool_names ?? [];
  const others = rewind.tool_names.filter((each) => !unapproved.includes(each));
  return html`<div class="announcement" role="note">
    ${icon("edit")}
    <div>
      An earlier version was replaced here.
      ${toolList("What these tools did in it was not undone", others)}
      ${toolList("These tools got as far as a question that you did not approve", unapproved)}
      <details class="fold" @toggle=${() => thread.loadReplaced(rewind)}>
        <summary>Show that version${icon("chevron")}</summary>
        <div class="messages">${replaced.map((each) => turnView(each.events, parts))}</div>
      </details>
    </div>
  </div>`;
}

function turnActions(thread, { position, events, isLast }) {
  const replies = events.filter((each) => each.type === "assistant" && each.text && each.turn_position === position);
  const copyReply = (event) => copy(replies.map((each) => each.text).join("\n\n"), event.currentTarget);
  const regenerate = () => {
    thread.regenerate(position);
    focusComposer();
  };
  // Regenerating an earlier turn would discard all later ones with one click.
  const mayRegenerate = isLast && events.some((each) => each.type === "end") && !thread.head?.has_resident;
  const time = new Date(events.at(-1).unix_ms);
  const isToday = time.toDateString() === new Date().toDateString();
  return html`<div class="actions">
    ${replies.length && navigator.clipboard ? iconButton("copy", "Copy reply", copyReply) : nothing}
    ${mayRegenerate ? iconButton("regenerate", "Regenerate", regenerate) : nothing}
    <time>${(isToday ? CLOCK : CALENDAR).format(time)}</time>
  </div>`;
}

function ownMessage(thread, message) {
  const edit = () => {
    thread.editing = { position: message.position, text: message.text ?? "" };
    draw();
    $("#edited").focus();
  };
  const button = thread.head?.has_resident || message.control ? nothing : iconButton("edit", "Edit", edit);
  return html`<div class="own">${button}${userMessage(message, { file })}</div>`;
}

function cancelEdit() {
  chat.thread.editing = null;
  focusComposer();
}

function editor(thread, message) {
  const onInput = (event) => {
    thread.editing.text = event.target.value;
    drawSoon();
  };
  const save = () => {
    thread.saveEdit(message);
    focusComposer();
  };
  return html`<form class="editor" @submit=${save}>
    <div class="growing">
      <textarea id="edited" rows="1" dir="auto" aria-label="Edited text" @input=${onInput} @keydown=${submitOnEnter}></textarea>
    </div>
    <div class="buttons">
      <p class="remark">This replaces everything below, but undoes nothing.</p>
      <button type="button" @click=${cancelEdit}>Cancel</button><button class="primary">Save</button>
    </div>
  </form>`;
}

// The composer

function takeFiles(event, transfer) {
  if (!transfer.files.length) return;
  event.preventDefault();
  chat.thread.attach(transfer.files);
}

function onPaste(event) {
  // Word and Excel put a picture of the copied text beside it.
  const isRichText = ["text/plain", "text/html"].every((type) => event.clipboardData.types.includes(type));
  if (!isRichText) takeFiles(event, event.clipboardData);
}

function chosenFile(thread, chosen) {
  const remove = () => {
    thread.files = thread.files.filter((each) => each !== chosen);
    focusComposer();
  };
  return html`<span class="file">${icon("file")}${chosen.name}${iconButton("close", `Remove ${chosen.name}`, remove)}</span>`;
}

function composer(thread) {
  const toEnd = () => $("following-scroller").toEnd();
  const send = () => {
    thread.send();
    focusComposer();
    toEnd();
  };
  const stop = () => {
    thread.stop();
    focusComposer();
  };
  const onInput = (event) => {
    thread.typed = event.target.value;
    drawSoon();
  };
  const onChosen = (event) => {
    thread.attach(event.target.files);
    event.target.value = ""; // Otherwise the same file could not be chosen again.
    focusComposer();
  };
  const stopButton = html`<button type="button" class="round" aria-label="Stop" title="Stop" @click=${stop}>${icon("stop")}</button>`;
  return html`<div class="bottom">
    <button class="round latest" aria-label="Go to the end" title="Go to the end" @click=${toEnd}>${icon("down")}</button>
    ${thread.error ? html`<p class="failure" role="alert">${thread.error}</p>` : nothing}
    <form class="composer" @submit=${send}>
      ${thread.files.length ? html`<div class="files">${thread.files.map((each) => chosenFile(thread, each))}</div>` : nothing}
      <input id="chooser" type="file" multiple hidden @change=${onChosen}>
      ${iconButton("attach", "Attach files", () => $("#chooser").click())}
      <div class="growing">
        <textarea id="message" rows="1" dir="auto" aria-label="Message" placeholder="Write a message"
          @input=${onInput} @keydown=${submitOnEnter} @paste=${onPaste}></textarea>
      </div>
      ${thread.transcript.unfinished.size ? stopButton : nothing}
      <button class="round primary" aria-label="Send" title="Send" ?disabled=${!thread.canSend}>${icon("send")}</button>
    </form>
  </div>`;
}
