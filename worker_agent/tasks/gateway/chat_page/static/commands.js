// Turns what a user does in a thread into actions. actions.js carries them out.
import { preview } from "./draft.js";
import { newId } from "./ids.js";

export function attach(thread, added) {
  const files = [...thread.draft.files, ...added];
  const bytes = files.reduce((sum, file) => sum + file.size, 0);
  const { attachments_max, attachment_bytes_max } = thread.session;
  if (files.length > attachments_max || bytes > attachment_bytes_max) {
    const text = `A message can have up to ${attachments_max} files, of ${attachment_bytes_max >> 20} MB together.`;
    // It outlasts the next message, which the user may believe to have these files.
    thread.actions.notify(text, { isFailure: true });
  } else {
    thread.draft.files = files;
  }
  thread.onChange();
}

/** Return whether a text fits into a message, or else say that it does not. */
export function checkLength(thread, text, failure = "Not sent") {
  const { message_bytes_max } = thread.session;
  const isTooLong = new Blob([text]).size > message_bytes_max;
  if (isTooLong) {
    const problem = `${failure}: a message can have up to ${message_bytes_max >> 20} MB of text. Attach it as a file instead.`;
    thread.actions.notify(problem, { isFailure: true, topic: "message" });
    thread.onChange();
  }
  return !isTooLong;
}

/** Keep out a text that could never be sent. With a megabyte in a text area, each key can take the browser seconds. */
export function checkInsertion(thread, event) {
  if (event.data && !checkLength(thread, event.data, "Not pasted")) event.preventDefault();
}

export function send(thread) {
  const { draft, actions } = thread;
  const { files } = draft;
  const text = draft.text.trimEnd();
  if (!draft.hasMessage || !checkLength(thread, text)) return;
  const id = actions.findEarlierTry(draft)?.id ?? newId();
  const label = `Send “${draft.summary}”`;
  draft.clearMessage();
  // The agent must not go on during a slow upload. The message still follows, and stops that upload's turn.
  const isStop = !files.length && new RegExp(thread.session.stop_pattern, "i").test(text);
  if (isStop && actions.unconfirmed.length) stop(thread);
  actions.add({ kind: "message", id, label, task: thread.task, text, files });
}

/** Return the action that replaces a message with the draft's edit, and keeps its files. */
export function newEdit(thread, { position, attachments = [] }) {
  const { text } = thread.draft.edit;
  const label = `Change a message to “${preview(text)}”`;
  return { kind: "edit", id: newId(), label, text, attachments, ...rewindTo(thread, position) };
}

/** Return the action that answers the message at a position again. */
export function newRegeneration(thread, position) {
  const messageId = thread.transcript.events.find((each) => each.position === position)?.id;
  return { kind: "regenerate", id: `regenerate ${position}`, label: "Regenerate the reply", messageId, ...rewindTo(thread, position) };
}

/** With `seen`, the cluster refuses to discard a message that the user has not been shown. */
function rewindTo(thread, position) {
  return { task: thread.task, position, seen: thread.transcript.position, createdMs: thread.createdMs };
}

export function answerId(questionId) {
  return `answer ${questionId}`;
}

export function answer(thread, approval, value, { questionId, choice, prompt }) {
  thread.actions.add({
    kind: "answer",
    id: answerId(questionId),
    label: `Answer “${preview(choice)}” to “${preview(prompt)}”`,
    choice: preview(choice),
    approvalId: approval.id,
    position: approval.position,
    value,
    createdMs: thread.createdMs,
  });
}

export function stop(thread) {
  // Naming the turns keeps a late retry from stopping a newer one. The last goes first, or it would start.
  const turns = [...thread.transcript.unfinished.keys()].reverse();
  if (!turns.length) return;
  // An approval that arrived first would let its tool run.
  thread.actions.cancel(thread.actions.unconfirmed.filter((each) => each.kind === "answer"));
  thread.actions.add({ kind: "stop", id: "stop", label: "Stop the reply", turns });
}

export function rename(thread) {
  const { title } = thread.draft;
  const label = `Rename the chat to “${preview(title)}”`;
  thread.actions.add({ kind: "rename", id: "rename", label, title, createdMs: thread.createdMs });
}

/** Delete the thread that was created at `createdMs`. */
export function remove(thread, createdMs) {
  thread.actions.cancel(thread.actions.unconfirmed.filter((each) => each.kind !== "delete"));
  thread.actions.add({ kind: "delete", id: "delete", label: "Delete the chat", createdMs });
}
