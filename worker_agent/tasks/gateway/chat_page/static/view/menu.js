// The list of threads and drafts, and the search.
import { newId } from "../ids.js";
import { icon, iconButton } from "../shared/icons.js";
import { repeat } from "../shared/vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../shared/vendor/lit-html/lit-html.js";
import { onEscape } from "./fields.js";
import { addressOf, LOGO, titleOf } from "./names.js";
import { $, draw } from "./screen.js";

const QUERY_CHARS_MAX = 200;
/** An excerpt is cut this close to its first match, which must be within the lines that are shown. */
const CHARS_BEFORE_MATCH = 30;
const DAY = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric" });

export function setMenu(chat, isOpen) {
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

export function menu(chat) {
  return html`<aside>
    <p class="brand">${LOGO}Chat</p>
    <button class="new" @click=${() => location.assign(addressOf(newId()))}>${icon("plus")}New chat</button>
    ${searchField(chat.search)} ${chat.search.isActive ? results(chat) : threadList(chat)}
    <footer>
      <span class="avatar" aria-hidden="true">${[...chat.user][0]}</span><span class="name">${chat.user}</span>
      <button id="theme" class="quiet" aria-label="Switch theme" title="Switch theme">${icon("theme")}</button>
      ${iconButton("leave", "Sign out", signOut)}
    </footer>
  </aside>`;
}

// Threads

function threadList(chat) {
  // A draft's thread may not exist yet, or no longer. Without an entry, the user could not return to it.
  const isUnlisted = (thread) => !chat.heads.some((head) => head.id === thread.id);
  const unlisted = chat.threads.filter((each) => each.draft.summary && isUnlisted(each));
  return html`<nav aria-label="Chats">
    ${repeat(unlisted, (each) => each.id, (each) => link(chat, each.id, { name: each.draft.summary, hasDraft: true }))}
    ${repeat(chat.heads, (each) => each.id, (each) => threadLink(chat, each))}
    ${chat.next ? html`<button class="more" @click=${() => chat.showOlder()}>Show older chats</button>` : nothing}
  </nav>`;
}

function threadLink(chat, head) {
  const isOpen = head.id === chat.thread.id;
  let news = "";
  if (!isOpen && head.turns.some((turn) => turn.needs_answer)) news = "Waiting for an answer";
  if (chat.isUnread(head)) news = "New message";
  const hasDraft = !isOpen && chat.threads.some((each) => each.id === head.id && each.draft.summary);
  return link(chat, head.id, { name: titleOf(head), hasDraft, news });
}

function link(chat, id, { name, hasDraft, news = "" }) {
  return html`<a href=${addressOf(id)} aria-current=${id === chat.thread.id ? "page" : nothing} @click=${() => setMenu(chat, false)}>
    <span class="name">${name}</span>
    ${hasDraft ? html`<span class="tag">Draft</span>` : nothing}
    ${news ? html`<span class="dot" role="img" aria-label=${news} title=${news}></span>` : nothing}
  </a>`;
}

// The search

function searchField(search) {
  const clear = (event) => {
    if (!search.query) return;
    event.stopPropagation(); // This key must not also close the menu, or cancel an edit.
    search.start("");
  };
  return html`<form class="search" role="search" @submit=${() => search.start(search.query)}>
    ${icon("search")}
    <input id="search" type="search" dir="auto" aria-label="Search chats" placeholder="Search chats" autocomplete="off"
      maxlength=${QUERY_CHARS_MAX} @input=${(event) => search.start(event.target.value)} @keydown=${onEscape(clear)}>
  </form>`;
}

function results(chat) {
  const { search } = chat;
  let status = search.error;
  if (search.isSearching) status = "Searching…";
  else if (!status && !search.matches.length) status = "No message has all these words.";
  const more = html`<button class="more" @click=${() => search.loadMore()}>${search.error ? "Try again" : "Show more results"}</button>`;
  return html`<nav aria-label="Search results">
    ${search.matches.map((each) => result(chat, each))}
    <p class="remark" role="status">${status}</p>
    ${(search.next || search.error) && !search.isSearching ? more : nothing}
  </nav>`;
}

function result(chat, { thread, title, position, unix_ms, excerpt }) {
  return html`<a class="result" href=${addressOf(thread, position)} @click=${() => setMenu(chat, false)}>
    <span class="name">${titleOf({ id: thread, title })}</span><time>${DAY.format(unix_ms)}</time>
    <span class="excerpt" dir="auto">${marked(excerpt, chat.search.query)}</span>
  </a>`;
}

/** Mark a query's words in an excerpt. */
function marked(excerpt, query) {
  const words = query.trim().split(/\s+/).map((word) => word.replaceAll(/[\\^$.*+?()[\]{}|]/g, "\\$&"));
  // With a group in the pattern, every second part is a match.
  const parts = excerpt.split(new RegExp(`(${words.join("|")})`, "iu"));
  const before = [...parts[0]];
  if (parts.length > 1 && before.length > CHARS_BEFORE_MATCH) parts[0] = `…${before.slice(-CHARS_BEFORE_MATCH).join("")}`;
  return parts.map((part, index) => (index % 2 ? html`<mark>${part}</mark>` : part));
}
