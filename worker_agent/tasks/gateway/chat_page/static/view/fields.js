// The behaviour of text fields.
import { touchScreen } from "./screen.js";

const IME_KEY_CODE = 229;
/** More than this fills a text area. Laying out a pasted megabyte twice, or checking its spelling, can hang the tab. */
const SIZING_CHARS = 4000;

/** Give a field its text, if the field is shown. Assigning the same text would end a composition. */
export function fill(field, text) {
  if (field && field.value !== text) field.value = text;
}

/** Give a text area its text, and the height for it. */
export function fillArea(area, text) {
  if (!area) return;
  const spellcheck = text.length <= SIZING_CHARS;
  if (area.spellcheck !== spellcheck) area.spellcheck = spellcheck;
  fill(area, text);
  const sizing = text.slice(0, SIZING_CHARS);
  if (area.parentElement.dataset.text !== sizing) area.parentElement.dataset.text = sizing;
}

/** Safari ends a composition before it reports the key that did so, and then only the code tells. */
export function isComposing(event) {
  return event.isComposing || event.keyCode === IME_KEY_CODE;
}

/** Return a listener for `keydown` that calls a function on Escape. */
export function onEscape(action) {
  return (event) => event.key === "Escape" && !isComposing(event) && action(event);
}

export function submitOnEnter(event) {
  if (event.key !== "Enter" || event.shiftKey || isComposing(event)) return;
  if (touchScreen.matches && !event.ctrlKey && !event.metaKey) return; // A phone has no other way to start a line.
  event.preventDefault();
  event.target.form.requestSubmit();
}
