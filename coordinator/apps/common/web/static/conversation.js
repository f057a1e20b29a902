// The view of one turn, for the chat page and the dashboard. Events have the form of GET /v1/threads/ID.
import { hasEffects, isIncomplete, toolsThatRan } from "./effects.js";
import { icon } from "./icons.js";
import { externalLink, markdown, verbatim } from "./markdown.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";

const PREVIEW_CHARS = 120;
const CUT_OFF = { length: "The reply was cut off at its length limit.", content_filter: "A content filter cut off the reply." };

/**
 * Return the template for the events of one turn.
 *
 * `page.isOpen(approval)` says whether an approval waits, and `page.answer(approval, value, details)` answers it.
 * Without that function, there are no buttons. `page.pendingChoice(details.questionId)` may return the `details.choice`
 * that is on its way. `page.file(attachment)`, `page.message(event)` and `page.rewind(event)` may replace the default
 * views. The event at `page.foundPosition` is marked.
 */
export function turnView(events, page) {
  return events.map((event) => {
    const view = eventView(event, events, page);
    const isFound = event.position && event.position === page.foundPosition;
    return isFound ? html`<div class="messages found" tabindex="-1">${view}</div>` : view;
  });
}

function eventView(event, events, page) {
  switch (event.type) {
    case "user":
      return page.message?.(event) ?? userMessage(event, page);
    case "notice":
      return notice(event, page);
    case "assistant":
    case "draft":
      return reply(event, events, page);
    case "tool":
      return resultWithoutCall(event, events);
    case "approval":
      return question(event, events, page);
    case "waiting":
      return remark(event.text);
    case "heard":
      return remark(`Interrupted. The caller heard: ${event.text || "nothing"}`);
    case "end":
      return ending(event);
    case "summary":
      return fold("Summary of the earlier turns", markdown(event.text ?? ""));
    case "rewind":
      return page.rewind?.(event) ?? (hasEffects(event) ? rewindNote(event) : remark("Rewound."));
    case "reset":
      return remark("The conversation starts anew.");
    default:
      return nothing;
  }
}

/** The text of each message of the user. Finding the links in a megabyte takes too long for every frame. */
const bubbles = new WeakMap();

export function userMessage(event, page) {
  if (!bubbles.has(event)) bubbles.set(event, event.text ? html`<div class="bubble">${verbatim(event.text)}</div>` : nothing);
  return html`<div class="from-user" role="group" aria-label="User">
    ${files(event, page)} ${bubbles.get(event)}
  </div>`;
}

function after(event, events) {
  return events.filter((each) => each.position > event.position);
}

function callIds(events, type) {
  const calls = events.filter((each) => each.type === type).flatMap((each) => each.tool_calls ?? []);
  return calls.map((call) => call.id);
}

function reply(event, events, page) {
  const later = after(event, events);
  // A call that needs an approval is shown with that.
  const asked = callIds(later, "approval");
  const calls = (event.tool_calls ?? []).filter((call) => !asked.includes(call.id));
  // Only the last part of a draft is revealed gradually, so nothing appears before the text above it.
  const draft = event.type === "draft" ? event : null;
  const reasoningDraft = event.text ? null : draft;
  return html`
    ${event.reasoning ? fold("Reasoning", markdown(event.reasoning, reasoningDraft)) : nothing}
    ${event.text ? html`<div class="reply" role="group" aria-label="Assistant">${markdown(event.text, draft)}</div>` : nothing}
    ${files(event, page)} ${calls.map((call) => toolCall(call, later, { isOnlyCall: event.tool_calls.length === 1 }))}
  `;
}

/** A notice may quote a stranger, so it is formatted only if its sender says so. */
function notice(event, page) {
  if (!event.text) return files(event, page);
  const text = event.is_markdown ? markdown(event.text) : verbatim(event.text);
  return html`<div class="announcement" role="note">${icon("bell")}${text}</div>
    ${files(event, page)}`;
}

function remark(text) {
  return html`<p class="remark">${text}</p>`;
}

function fold(summary, content) {
  return html`<details class="fold"><summary>${summary}${icon("chevron")}</summary><div tabindex="0">${content}</div></details>`;
}

function ending(event) {
  if (event.state === "succeeded") return CUT_OFF[event.finish_reason] ? remark(CUT_OFF[event.finish_reason]) : nothing;
  if (event.error_code === "withdrawn") return nothing; // Its approval says so.
  if (event.error_code === "cancelled") return remark("Stopped.");
  return html`<p class="failure">${event.text || event.state}</p>`;
}

// Rewinds

/** List what some turns have done. See effects.js. */
export function effectList(effects) {
  const { approved_prompts = [], effect_step_names = [], tool_names = [], unapproved_tool_names = [] } = effects;
  const line = (label, names) => (names.length ? html`<p>${label}: <b>${names.map((each) => inWords(each)).join(", ")}</b></p>` : nothing);
  // A tool often runs a step with its own name.
  const steps = effect_step_names.filter((each) => !tool_names.includes(each) || unapproved_tool_names.includes(each));
  return html`
    ${approved_prompts.map((each) => html`<p>Approved: <b dir="auto">${each}</b></p>`)}
    ${line("Steps that ran", steps)} ${line("Tools that were called", toolsThatRan(effects))}
    ${line("Tools that got as far as a question that was not approved", unapproved_tool_names)}
    ${line("Tasks that were started", effects.child_task_names ?? [])}
    ${effects.has_changed_state ? html`<p>Saved data was changed.</p>` : nothing}
    ${isIncomplete(effects) ? html`<p>The assistant may have done things that are not listed here.</p>` : nothing}
  `;
}

/** Say that an edit or a regeneration has not undone what it hides. */
export function rewindNote(rewind, more = nothing) {
  const hasActed = hasEffects({ ...rewind, tool_names: toolsThatRan(rewind) });
  return html`<div class="announcement" role="note">
    ${icon("edit")}
    <div>
      <p>An earlier version was replaced here.${hasActed ? " What it did was not undone." : ""}</p>
      <div class="effects">${effectList(rewind)}</div>
      ${more}
    </div>
  </div>`;
}

// Files

function files(event, page) {
  if (!event.attachments?.length) return nothing;
  return html`<div class="files">${event.attachments.map(page.file ?? fileName)}</div>`;
}

/** Name a file. One on another host is a link, and is never loaded. */
export function fileName({ filename, media_type, url }) {
  return html`<span class="file">${icon("file")}${externalLink(url ?? "", filename || url || media_type)}</span>`;
}

// Tools

/** Turn "book_train" into "Book train". */
export function inWords(name = "") {
  const words = name.replaceAll(/[_-]+/g, " ").trim();
  return words.charAt(0).toUpperCase() + words.slice(1);
}

/** Return a call's arguments as pairs of a name and a text. What cannot be parsed exactly stays as it is. */
function argumentsOf(call) {
  const exactly = (key, value) => {
    if (typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER) throw new RangeError();
    return value;
  };
  try {
    const values = JSON.parse(call.arguments || "{}", exactly);
    if (typeof values !== "object") throw new TypeError();
    return Object.entries(values).map(([name, value]) => [name, typeof value === "string" ? value : JSON.stringify(value)]);
  } catch {
    return [["arguments", call.arguments]];
  }
}

function fields(pairs) {
  if (!pairs.length) return nothing;
  return html`<dl>${pairs.map(([name, text]) => html`<dt>${inWords(name)}</dt><dd>${text}</dd>`)}</dl>`;
}

/** Return the approvals that a call has waited for. */
function approvalsOf(call, result, events) {
  const isForCall = (approval) => {
    if (approval.tool_calls?.length) return approval.tool_calls.some((each) => each.id === call.id);
    if (approval.held_call_ids?.length) return approval.held_call_ids[0] === call.id;
    return true; // A handler's own loop does not say which of its open calls it asks about.
  };
  const untilResult = events.filter((each) => !result || each.position < result.position);
  return untilResult.filter((each) => each.type === "approval" && !each.is_front_end_call && isForCall(each));
}

/** Return whether a question has ended with a no, or without an answer. */
function isDeclined(approval, events) {
  const answers = alternativesOf(approval, events).map((each) => answerTo(each, events));
  if (!answers.some(Boolean)) return events.some((each) => each.type === "end");
  // The refusal of a tool call may be a text with its reason.
  const isYes = (value) => (approval.tool_calls?.length ? value === true : value !== undefined && value !== false);
  return !answers.some((each) => isYes(each?.value));
}

/** `later` has the turn's events after the message with the call, or from its approval on. */
function toolCall(call, later, { isOnlyCall = true } = {}) {
  const result = later.find((each) => each.type === "tool" && each.tool_call_id === call.id);
  const pairs = argumentsOf(call);
  const preview = pairs.map(([, text]) => text).join(", ").slice(0, PREVIEW_CHARS);
  let state = "more";
  if (result) {
    state = result.is_error ? "close" : "check";
    pairs.push([result.is_error ? "error" : "result", result.text ?? ""]);
  }
  // A tool that was told no usually returns without an error.
  const approvals = approvalsOf(call, result, later);
  const approval = approvals.at(-1);
  let name = inWords(call.name);
  if (approval && isDeclined(approval, later)) {
    const isAboutCall = isOnlyCall || approval.tool_calls?.length || approval.held_call_ids?.length;
    // After an earlier yes, it may have acted.
    const isCertain = isAboutCall && approvals.every((each) => isDeclined(each, later));
    state = isCertain ? "close" : "shield";
    if (isCertain) name += " (not approved)";
  } else if (!result && later.some((each) => each.type === "end" && each.state !== "succeeded")) {
    state = "stop";
    name += " (interrupted)";
  }
  return fold(html`${icon(state)}<b>${name}</b><span class="preview">${preview}</span>`, fields(pairs));
}

/** A result is shown with its call, unless that is on an earlier page. */
function resultWithoutCall(event, events) {
  const shown = [...callIds(events, "assistant"), ...callIds(events, "approval")];
  if (shown.includes(event.tool_call_id)) return nothing;
  return fold("Result of a tool", verbatim(event.text ?? ""));
}

// Approvals

const NEEDS_FORM = "This question needs a form, which this page does not have. Please answer it in the app.";

/** Return the approvals of one wait. `ctx.select` stores one for each of its signals, in a row and with one prompt. */
function alternativesOf(approval, events) {
  if (approval.tool_calls?.length) return [approval];
  const isAlternative = (each) => each?.type === "approval" && !each.tool_calls?.length && each.text === approval.text;
  let first = events.indexOf(approval);
  let last = first;
  while (isAlternative(events[first - 1])) first -= 1;
  while (isAlternative(events[last + 1])) last += 1;
  return events.slice(first, last + 1);
}

function question(approval, events, page) {
  const choices = alternativesOf(approval, events);
  if (choices[0] !== approval) return nothing;
  const calls = approval.tool_calls ?? [];
  const prompt = approval.text || (calls.length || choices.length > 1 ? "" : `${inWords(approval.signal)}?`);
  const subject = html`
    ${prompt ? verbatim(prompt) : nothing}
    ${calls.map((call) => html`<b>${inWords(call.name)}</b>${fields(argumentsOf(call))}`)}
  `;
  const preview = prompt.slice(0, PREVIEW_CHARS) || calls.map((call) => inWords(call.name)).join(", ");
  if (!choices.every(page.isOpen)) {
    const summary = html`${icon("shield")}<b>${outcome(choices, events)}</b><span class="preview">${preview}</span>`;
    return [fold(summary, subject), calls.map((call) => toolCall(call, [approval, ...after(approval, events)]))];
  }
  const answer = (chosen, value, choice) => page.answer(chosen, value, { questionId: approval.id, choice, prompt: preview });
  const pendingChoice = page.pendingChoice?.(approval.id);
  return html`<div class="question" role="group" aria-label="Approval">
    <p class="asks">${icon("shield")}${pendingChoice ? `Sending your answer: ${pendingChoice}` : "Waiting for an answer"}</p>
    ${subject} ${page.answer ? html`<div class="buttons">${answerButtons(choices, answer)}</div>` : nothing}
  </div>`;
}

function answerButtons(choices, answer) {
  const button = (label, approval, value, style = "") => {
    // The second click of a double click could land on the next question.
    const onClick = (event) => event.detail < 2 && answer(approval, value, label);
    return html`<button type="button" class=${style} @click=${onClick}>${label}</button>`;
  };
  const [first] = choices;
  if (first.is_front_end_call) return remark("The page that sent the message must run this.");
  if (first.takes_code) return remark("Send the code as your next message.");
  if (choices.length > 1) return choices.map((each) => button(inWords(each.signal), each, true));
  if (first.expects?.schema?.type === "string") return textAnswer(first, answer);
  return [
    first.expects?.refuses_yes ? remark(NEEDS_FORM) : button("Approve", first, true, "primary"),
    first.expects?.refuses_no ? nothing : button("Deny", first, false),
  ];
}

function textAnswer(approval, answer) {
  const onSubmit = (event) => {
    event.preventDefault();
    const text = new FormData(event.target).get("answer");
    answer(approval, text, text);
  };
  const choices = approval.expects.schema.enum;
  const field = choices
    ? html`<select name="answer" aria-label="Answer">${choices.map((each) => html`<option value=${each}>${each}</option>`)}</select>`
    : html`<input name="answer" aria-label="Answer" autocomplete="off" required>`;
  return [
    html`<form @submit=${onSubmit}>${field}<button class="primary">Answer</button></form>`,
    approval.expects.refuses_no ? nothing : html`<button type="button" @click=${() => answer(approval, false, "Deny")}>Deny</button>`,
  ];
}

/** A second answer corrects the first. */
function answerTo(approval, events) {
  return events.findLast((each) => each.type === "answer" && each.approval_id === approval.id);
}

/** Return whether an answer came with a certificate or another's token. A task may only pass on the user's own reply. */
function isFromStaff({ sender = "" }) {
  return sender.includes("/") && !sender.startsWith("task/");
}

function outcome(choices, events) {
  for (const choice of choices) {
    const answer = answerTo(choice, events);
    if (answer?.is_withdrawn) return "Withdrawn by a later message";
    if (answer?.value === undefined) continue;
    const by = isFromStaff(answer) ? " (by staff or a service)" : "";
    if (answer.value === false) return `Denied${by}`;
    if (answer.value !== true) return `Answered ${JSON.stringify(answer.value)}${by}`;
    return choices.length > 1 ? `Chose ${inWords(choice.signal)}${by}` : `Approved${by}`;
  }
  return "Closed";
}
