// The list of the actions that are pending, and of the notices. It covers all threads, so leaving one hides nothing.
import { icon, iconButton } from "../shared/icons.js";
import { repeat } from "../shared/vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../shared/vendor/lit-html/lit-html.js";
import { addressOf, titleOf } from "./names.js";
import { draw } from "./screen.js";

export function pendingList(chat) {
  return html`<div class="pending" role="log" aria-label="Pending actions">
    ${repeat(chat.threads, (each) => each, (each) => rowsOf(chat, each))}
  </div>`;
}

function rowsOf(chat, thread) {
  const isOpen = thread === chat.thread;
  const head = chat.heads.find((each) => each.id === thread.id);
  const place = isOpen ? nothing : html` <a href=${addressOf(thread.id)}>In “${titleOf(head)}”</a>`;
  // The open thread shows its messages in the conversation. Another one's own news can wait until it is opened.
  const actions = thread.actions.unconfirmed.filter((each) => !isOpen || each.kind !== "message");
  const notices = thread.actions.notices.filter((each) => isOpen || each.action);
  return html`
    ${repeat(notices, (each) => each, (each) => noticeRow(thread, each, place))}
    ${repeat(actions, (each) => each, (each) => actionRow(thread, each, place))}
  `;
}

export function progressOf(action) {
  if (action.isConfirmed) return "Sent";
  return action.isRetrying ? "Waiting for a connection…" : "Sending…";
}

export function cancelButton(thread, action) {
  const cancel = () => thread.actions.cancel([action]);
  return html`<button type="button" class="link" aria-label="Cancel: ${action.label}" @click=${cancel}>Cancel</button>`;
}

function actionRow(thread, action, place) {
  return html`<div class="row waiting">
    ${icon("clock")}
    <p>${action.label}${place} <span class="remark">${progressOf(action)}</span></p>
    ${cancelButton(thread, action)}
  </div>`;
}

function noticeRow(thread, notice, place) {
  const dismiss = () => {
    thread.actions.dismiss(notice);
    draw();
  };
  return html`<div class="row ${notice.isFailure ? "failure" : ""}">
    ${icon("info")}
    <p><span role="alert">${notice.text}</span>${place}</p>
    ${iconButton("close", "Dismiss", dismiss)}
  </div>`;
}
