// The open thread's title, and what applies to the whole thread.
import { remove, rename } from "../commands.js";
import { iconButton } from "../shared/icons.js";
import { html, nothing } from "../shared/vendor/lit-html/lit-html.js";
import { confirmed } from "./dialog.js";
import { onEscape } from "./fields.js";
import { setMenu } from "./menu.js";
import { titleOf } from "./names.js";
import { $, draw, focusComposer } from "./screen.js";

const DELETION = {
  title: "Delete this chat?",
  details: "That cannot be undone. What the assistant has noted or scheduled stays.",
  label: "Delete",
};

export function header(chat, thread) {
  const hasNews = chat.heads.some((each) => chat.isUnread(each));
  const isRenaming = Boolean(thread.head) && thread.draft.title !== null;
  return html`<header>
    <span class="opener">
      ${iconButton("menu", "Show chats", () => setMenu(chat, true))} ${hasNews ? html`<span class="dot"></span>` : nothing}
    </span>
    <h1 class=${isRenaming ? "spoken" : "name"}>${thread.isLoaded ? titleOf(thread.head) : ""}</h1>
    ${isRenaming ? titleForm(thread) : nothing}
    <span class="connection" role="status">${thread.isReconnecting ? "Reconnecting…" : ""}</span>
    ${thread.head && !isRenaming ? buttons(thread) : nothing}
  </header>`;
}

function buttons(thread) {
  const startRenaming = () => {
    thread.draft.title = titleOf(thread.head);
    draw();
    $("#title").focus();
    $("#title").select();
  };
  const askToDelete = async () => {
    const { createdMs } = thread; // It may begin again while the question is open.
    if (!(await confirmed(DELETION))) return;
    remove(thread, createdMs);
    focusComposer();
  };
  return [iconButton("edit", "Rename chat", startRenaming), iconButton("delete", "Delete chat", askToDelete)];
}

/** It stays until the cluster has taken the title, so a refused one can be corrected. */
function titleForm(thread) {
  const { draft, actions } = thread;
  const cancel = (event) => {
    event.stopPropagation(); // Escape must not also cancel an edit.
    draft.title = null;
    actions.cancel(actions.unconfirmed.filter((each) => each.kind === "rename"));
    focusComposer();
  };
  return html`<form class="renaming" @submit=${() => rename(thread)} @keydown=${onEscape(cancel)}>
    <input id="title" dir="auto" aria-label="Title" autocomplete="off" required ?readonly=${actions.find("rename")}
      @input=${(event) => (draft.title = event.target.value)}>
    ${iconButton("check", "Save the title", (event) => event.currentTarget.form.requestSubmit())}
    ${iconButton("close", "Keep the old title", cancel)}
  </form>`;
}
