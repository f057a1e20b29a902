// How the page names itself and its threads.
import { isRandomId } from "../ids.js";
import { html } from "../shared/vendor/lit-html/lit-html.js";

export const LOGO = html`<img class="logo" src="chat/static/shared/logo.svg" alt="">`;

export function titleOf(head) {
  if (!head) return "New chat";
  return head.title || (isRandomId(head.id) ? "Untitled chat" : head.id);
}

/** Return the link to a thread, or to the message at a position. */
export function addressOf(thread, at = 0) {
  return `#${new URLSearchParams(at ? { thread, at } : { thread })}`;
}
