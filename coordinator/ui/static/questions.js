// Updates the list of open questions. One that has closed stays in its place and says so, and new ones are added at the
// end. So no button moves under the pointer, and nothing that the user has typed is lost.
import { patch } from "./shared/patch.js";

/** Replace a question's buttons with the template of this id, and return their container. */
function close(row, templateId) {
  const answers = row.querySelector("[data-answers]");
  answers.replaceChildren(document.getElementById(templateId).content.cloneNode(true));
  row.dataset.closed = templateId;
  return answers;
}

/** Replace a row's age with its time, because the server no longer updates it. */
function showFixedTime(row) {
  const time = row.querySelector("time");
  if (time && time.textContent !== time.title) time.textContent = time.title;
}

/** Merge the list of a newly fetched page into the one that is shown, if this page has one. */
export function updateQuestions(page, { mayClose }) {
  const shown = document.getElementById("questions");
  const fresh = page.querySelector("#questions");
  if (!shown || !fresh) return;
  const open = new Map([...fresh.children].map((row) => [row.dataset.key, row]));
  // A question may be missing from an incomplete list although it is open.
  const closesMissing = mayClose && "complete" in fresh.dataset;
  for (const row of shown.children) {
    const wanted = open.get(row.dataset.key);
    open.delete(row.dataset.key);
    if (!wanted) showFixedTime(row);
    if (row.dataset.closed === "own-answer") continue;
    if (wanted) patch(row, wanted);
    else if (closesMissing && !row.dataset.closed) close(row, "no-longer-open");
  }
  shown.append(...open.values());
}

/** If a form that the server has accepted answers a listed question, show that answer in place of the buttons. */
export function showOwnAnswer(form) {
  const row = form.closest("#questions > li");
  if (!row) return;
  const typed = form.querySelector("[required]")?.value;
  const answer = typed ?? form.querySelector("button").textContent;
  close(row, "own-answer").querySelector("b").textContent = answer;
}
