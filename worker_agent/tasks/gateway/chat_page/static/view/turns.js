// The conversation of the open thread.
import "../files.js";
import "./scrolling.js";
import { answer, answerId, checkInsertion, checkLength, newEdit, newRegeneration } from "../commands.js";
import { effectList, fileName, rewindNote, turnView, userMessage } from "../shared/conversation.js";
import { hasEffects } from "../shared/effects.js";
import { icon, iconButton } from "../shared/icons.js";
import { copy } from "../shared/markdown.js";
import { repeat } from "../shared/vendor/lit-html/directives/repeat.js";
import { html, nothing } from "../shared/vendor/lit-html/lit-html.js";
import { confirmed } from "./dialog.js";
import { submitOnEnter } from "./fields.js";
import { LOGO } from "./names.js";
import { cancelButton, progressOf } from "./pending.js";
import { $, draw, drawSoon, focusComposer } from "./screen.js";

const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "short" });
const CALENDAR = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });

export function conversation(chat, thread) {
  const turns = thread.transcript.turns();
  const unsent = thread.actions.pending.filter((each) => each.kind === "message");
  const hiddenEvent = thread.found?.hiddenEvent;
  const isEmpty = thread.isLoaded && !turns.length && !unsent.length && !hiddenEvent;
  const earlierButton = html`<button class="more" @click=${() => showEarlier(thread)}>Show earlier messages</button>`;
  return html`<following-scroller role="region" aria-label="Conversation" tabindex="0">
    <div class="column">
      ${hiddenEvent ? hiddenMatch(thread, hiddenEvent) : nothing}
      ${thread.transcript.hasEarlier ? earlierButton : nothing}
      ${isEmpty ? welcome(chat, thread) : nothing}
      ${repeat(turns, (each) => each.position, (each) => turn(thread, each, each === turns.at(-1)))}
      ${unsent.map((each) => unsentMessage(thread, each))}
    </div>
  </following-scroller>`;
}

async function showEarlier(thread) {
  const scroller = $("following-scroller");
  await thread.loadEarlier();
  const distanceToEnd = scroller.scrollHeight - scroller.scrollTop;
  draw();
  scroller.scrollTop = scroller.scrollHeight - distanceToEnd;
}

function welcome(chat, thread) {
  const { tasks } = chat.session;
  const choice = html`<label>
    Talk to
    <select @change=${(event) => (chat.task = event.target.value)}>
      ${tasks.map((name) => html`<option ?selected=${name === chat.task}>${name}</option>`)}
    </select>
  </label>`;
  return html`<div class="welcome">${LOGO}<h2>How can I help?</h2>${tasks.length > 1 && !thread.head?.task ? choice : nothing}</div>`;
}

function unsentMessage(thread, action) {
  const file = (chosen) => fileName({ filename: chosen.name });
  return html`<div class="messages unsent">
    ${action.files.length ? html`<div class="files">${action.files.map(file)}</div>` : nothing} ${userMessage(action, {})}
    <p class="remark">${progressOf(action)} ${action.isConfirmed ? nothing : cancelButton(thread, action)}</p>
  </div>`;
}

function fileView(thread) {
  const stored = (each) => html`<stored-file .gateway=${thread.gateway} .attachment=${each}></stored-file>`;
  // With the key, an element is never reused for another file.
  return (attachment) => (attachment.url.startsWith("/") ? repeat([attachment], (each) => each.url, stored) : fileName(attachment));
}

function turn(thread, { position, events, isUnfinished, isWorking }, isLast) {
  const parts = {
    file: fileView(thread),
    foundPosition: thread.found?.position,
    message: (event) => (thread.draft.edit?.position === event.position ? editor(thread, event) : ownMessage(thread, event)),
    rewind: (event) => notUndone(thread, event),
    isOpen: (approval) => thread.transcript.approvals.some((each) => each.id === approval.id),
    pendingChoice: (questionId) => thread.actions.pending.findLast((each) => each.id === answerId(questionId))?.choice,
    answer: (approval, value, details) => {
      answer(thread, approval, value, details);
      focusComposer();
    },
  };
  return html`<article class="messages">
    ${turnView(events, parts)}
    ${isWorking ? html`<div class="working" role="img" aria-label="Working"><i></i><i></i><i></i></div>` : nothing}
    ${isUnfinished || events[0].type === "rewind" ? nothing : turnActions(thread, { position, events, isLast })}
  </article>`;
}

function turnActions(thread, { position, events, isLast }) {
  const replies = events.filter((each) => each.type === "assistant" && each.text && each.turn_position === position);
  const copyReply = (event) => copy(replies.map((each) => each.text).join("\n\n"), event.currentTarget);
  const regenerate = () => rewind(thread, newRegeneration(thread, position), { title: "Run this again?", label: "Run again" });
  // Regenerating an earlier turn would discard all later ones with one click.
  const mayRegenerate = isLast && events.some((each) => each.type === "end") && mayRewind(thread);
  const time = new Date(events.at(-1).unix_ms);
  const isToday = time.toDateString() === new Date().toDateString();
  return html`<div class="actions">
    ${replies.length && navigator.clipboard ? iconButton("copy", "Copy reply", copyReply) : nothing}
    ${mayRegenerate ? iconButton("regenerate", "Regenerate", regenerate) : nothing}
    <time>${(isToday ? CLOCK : CALENDAR).format(time)}</time>
  </div>`;
}

// Superseded turns

function supersededParts(thread) {
  return { file: fileView(thread), isOpen: () => false, rewind: (event) => notUndone(thread, event) };
}

/** Say that an edit or a regeneration has not undone what it hides, and offer to show that. */
function notUndone(thread, event) {
  const replaced = thread.replaced.get(event.position) ?? [];
  const earlierVersion = html`<details class="fold" @toggle=${() => thread.loadReplaced(event)}>
    <summary>Show that version${icon("chevron")}</summary>
    <div class="messages" tabindex="0">${replaced.map((each) => turnView(each.events, supersededParts(thread)))}</div>
  </details>`;
  return rewindNote(event, earlierVersion);
}

function hiddenMatch(thread, event) {
  return html`<div class="messages found" tabindex="-1">
    <p class="remark">This message is from an earlier part of the chat, which the assistant no longer reads.</p>
    ${turnView([event], supersededParts(thread))}
  </div>`;
}

// Editing and regenerating

/** One at a time, so that a second edit cannot discard the text of the first. */
function mayRewind(thread) {
  const isRewinding = thread.actions.pending.some((each) => each.kind === "edit" || each.kind === "regenerate");
  return !thread.head?.has_resident && !thread.draft.edit && !isRewinding;
}

/** Start an edit or a regeneration. Ask first if what it replaces may have acted. */
async function rewind(thread, action, question) {
  const effects = thread.transcript.effectsFrom(action.position);
  if (hasEffects(effects)) {
    const details = html`
      <p>This undoes nothing that the assistant has already done, and it may do the same again.</p>
      <div class="effects">${effectList(effects)}</div>
    `;
    if (!(await confirmed({ ...question, details }))) return;
  }
  thread.actions.add(action);
  focusComposer();
}

function ownMessage(thread, message) {
  const edit = () => {
    thread.draft.edit = { position: message.position, unixMs: message.unix_ms, text: message.text ?? "" };
    draw();
    $("#edited").focus();
  };
  const button = mayRewind(thread) && !message.control ? iconButton("edit", "Edit", edit) : nothing;
  return html`<div class="own">${button}${userMessage(message, { file: fileView(thread) })}</div>`;
}

export function cancelEdit(thread) {
  thread.draft.edit = null;
  thread.actions.cancel(thread.actions.unconfirmed.filter((each) => each.kind === "edit"));
  focusComposer();
}

function editor(thread, message) {
  const { draft } = thread;
  const isSaving = Boolean(thread.actions.find("edit"));
  const onInput = (event) => {
    draft.edit = { ...draft.edit, text: event.target.value };
    drawSoon();
  };
  const save = () => {
    if (isSaving || !checkLength(thread, draft.edit.text)) return;
    rewind(thread, newEdit(thread, message), { title: "Replace this part of the chat?", label: "Replace" });
  };
  return html`<form class="editor" @submit=${save}>
    <div class="growing">
      <textarea id="edited" rows="1" dir="auto" aria-label="Edited text" ?readonly=${isSaving}
        @beforeinput=${(event) => checkInsertion(thread, event)} @input=${onInput} @keydown=${submitOnEnter}></textarea>
    </div>
    <div class="buttons">
      <p class="remark">This replaces everything below, but undoes nothing.</p>
      <button type="button" @click=${() => cancelEdit(thread)}>Cancel</button>
      <button class="primary" ?disabled=${isSaving}>${isSaving ? "Saving…" : "Save"}</button>
    </div>
  </form>`;
}
