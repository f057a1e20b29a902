// The table of what a user can do to a thread. Every request is safe to repeat.
//
// `failure(action)`                  begins the notice of a refusal.
// `isOrdered`                        it waits for the earlier ordered actions, so that retries cannot reorder them.
// `prepare(action, gateway)`         returns the files to send. It changes nothing.
// `send(action, call, attachments)`  makes the request.
// `isApplied(action, events)`        the events show that it has taken effect.
// `lossIn(action, events)`           why it can no longer take effect, or "".
// `isAwaited(action, transcript)`    the cluster has confirmed it, and the page does not show that yet.
import { encodeFile, loadFile } from "./files.js";
import { Refusal } from "./gateway.js";

async function encodeChosenFiles({ files, lostFiles }) {
  if (lostFiles?.length) throw new Refusal(0, `the page was reloaded. Please attach ${lostFiles.join(", ")} again.`, true);
  try {
    return await Promise.all(files.map(encodeFile));
  } catch (error) {
    throw new Refusal(0, error.message, true);
  }
}

function encodeStoredFiles({ attachments }, gateway) {
  const encode = async (each) => (each.url.startsWith("/") ? encodeFile(await loadFile(gateway, each)) : each);
  return Promise.all(attachments.map(encode));
}

function hasMessage(action, events) {
  return events.some((each) => each.id === action.id);
}

/** A second answer corrects the first. */
function answerIn(action, events) {
  return events.findLast((each) => each.type === "answer" && each.approval_id === action.approvalId);
}

function describeLostAnswer(action, events) {
  const answer = answerIn(action, events);
  if (!answer) return "";
  if (answer.is_withdrawn) return "a later message had withdrawn the question.";
  if (answer.value === true) return "the question had already been approved.";
  if (answer.value === false) return "the question had already been denied.";
  return "the question had already been answered or closed.";
}

export const KINDS = {
  message: {
    failure: () => "Not sent",
    isOrdered: true,
    prepare: encodeChosenFiles,
    send: ({ task, id, text }, call, attachments) => call("POST", "/messages", { task, id, text, attachments }),
    isApplied: hasMessage,
    isAwaited: (action, transcript) => action.result.position > transcript.position,
  },
  edit: {
    failure: () => "Not edited",
    isOrdered: true,
    prepare: encodeStoredFiles,
    send({ task, id, text, position, seen }, call, attachments) {
      return call("POST", "/messages", { task, id, text, attachments, replaces: position, seen });
    },
    isApplied: hasMessage,
    isAwaited: (action, transcript) => action.result.position > transcript.position,
  },
  regenerate: {
    failure: () => "Not regenerated",
    isOrdered: true,
    send: ({ task, position, seen }, call) => call("POST", "/regenerate", { task, position, seen }),
    // The message is posted again under its id.
    isApplied: (action, events) => events.some((each) => each.id === action.messageId && each.position > action.seen),
    isAwaited: (action, transcript) => action.result.position > transcript.position,
  },
  answer: {
    failure: (action) => `Your answer “${action.choice}” was not used`,
    isOrdered: true,
    send: (action, call) => call("POST", `/approvals/${encodeURIComponent(action.approvalId)}`, action.value),
    isApplied: (action, events) => answerIn(action, events)?.value === action.value,
    lossIn: describeLostAnswer,
    isAwaited: (action, transcript) => transcript.approvals.some((each) => each.id === action.approvalId),
  },
  stop: {
    failure: () => "Not stopped",
    async send(action, call) {
      for (const turn of action.turns) await call("POST", `/stop?turn=${encodeURIComponent(turn)}`);
    },
  },
  rename: {
    failure: () => "Not renamed",
    send: ({ title }, call) => call("PATCH", "", { title }),
  },
  delete: {
    failure: () => "Not deleted",
    isOrdered: true,
    send: (action, call) => call("DELETE", ""),
  },
};
