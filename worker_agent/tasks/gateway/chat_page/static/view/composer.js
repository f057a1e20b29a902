// The bottom of the page, where the user writes.
import { attach, checkInsertion, send, stop } from "../commands.js";
import { icon, iconButton } from "../shared/icons.js";
import { html, nothing } from "../shared/vendor/lit-html/lit-html.js";
import { submitOnEnter } from "./fields.js";
import { pendingList } from "./pending.js";
import { $, drawSoon, focusComposer } from "./screen.js";

export function takeFiles(thread, event, transfer) {
  if (!transfer.files.length) return;
  event.preventDefault();
  attach(thread, transfer.files);
}

function chosenFile(draft, chosen) {
  const remove = () => {
    draft.files = draft.files.filter((each) => each !== chosen);
    focusComposer();
  };
  return html`<span class="file">${icon("file")}${chosen.name}${iconButton("close", `Remove ${chosen.name}`, remove)}</span>`;
}

export function composer(chat, thread) {
  const { draft } = thread;
  const toEnd = () => $("following-scroller").toEnd();
  const onSubmit = () => {
    send(thread);
    focusComposer();
    toEnd();
  };
  const onStop = () => {
    stop(thread);
    focusComposer();
  };
  const onInput = (event) => {
    draft.text = event.target.value;
    drawSoon();
  };
  const onPaste = (event) => {
    // Word and Excel put a picture of the copied text beside it.
    const isRichText = ["text/plain", "text/html"].every((type) => event.clipboardData.types.includes(type));
    if (!isRichText) takeFiles(thread, event, event.clipboardData);
  };
  const onChosen = (event) => {
    attach(thread, event.target.files);
    event.target.value = ""; // Otherwise the same file could not be chosen again.
    focusComposer();
  };
  const stopButton = html`<button type="button" class="round" aria-label="Stop" title="Stop" @click=${onStop}>${icon("stop")}</button>`;
  return html`<div class="bottom">
    <button class="round latest" aria-label="Go to the end" title="Go to the end" @click=${toEnd}>${icon("down")}</button>
    ${pendingList(chat)}
    <form class="composer" @submit=${onSubmit}>
      ${draft.files.length ? html`<div class="files">${draft.files.map((each) => chosenFile(draft, each))}</div>` : nothing}
      <input id="chooser" type="file" multiple hidden @change=${onChosen}>
      ${iconButton("attach", "Attach files", () => $("#chooser").click())}
      <div class="growing">
        <textarea id="message" rows="1" dir="auto" aria-label="Message" placeholder="Write a message"
          @beforeinput=${(event) => checkInsertion(thread, event)} @input=${onInput} @keydown=${submitOnEnter} @paste=${onPaste}></textarea>
      </div>
      ${thread.transcript.unfinished.size ? stopButton : nothing}
      <button class="round primary" aria-label="Send" title="Send" ?disabled=${!draft.hasMessage}>${icon("send")}</button>
    </form>
  </div>`;
}
