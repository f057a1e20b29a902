// Draws the turns of a transcript as the chat page does. A shadow root keeps the dashboard's styles and updates out.
import { turnView } from "./shared/conversation.js";
import { html, render } from "./shared/vendor/lit-html/lit-html.js";

const styles = new CSSStyleSheet();
styles.replaceSync(await (await fetch("/static/shared/conversation.css")).text());

/** Each open approval has a form below the transcript. */
const formOf = (approval) => document.getElementById(`answer-${approval.id}`)?.querySelector("form");

function answer(approval, value) {
  formOf(approval).elements.value.value = JSON.stringify(value);
  formOf(approval).requestSubmit();
}

export function drawTurns() {
  for (const turn of document.querySelectorAll("[data-events]")) {
    if (!turn.shadowRoot) turn.attachShadow({ mode: "open" }).adoptedStyleSheets = [styles];
    const content = turnView(JSON.parse(turn.dataset.events), { isOpen: formOf, answer });
    render(html`<div class="messages">${content}</div>`, turn.shadowRoot);
  }
}
