// What the page knows of one thread: the pages that it has read, and the events since. It does no I/O.
import { effectsOf, hasEffects } from "./shared/effects.js";

/** A rewind is shown if it hides what turns have done, because it does not undo that. */
function isShown(event) {
  if (event.type === "rewind") return hasEffects(event);
  return event.type !== "reset" && event.type !== "summary";
}

/** Put each message that the thread has answered itself into the turn that it is about, so that the order is the real one. */
function mergeControls(turns) {
  const merged = [];
  for (const turn of turns) {
    const [message] = turn.events;
    const wasUnfinished = (each) => each.isUnfinished || each.events.at(-1).position > turn.position;
    const subject = message?.control && merged.findLast(wasUnfinished);
    if (!subject) {
      merged.push(turn);
      continue;
    }
    // A stopped turn stores its text so far after the message, and its end already says that it was stopped.
    const isStop = message.control === "stop";
    const added = isStop ? [message] : turn.events.filter((each) => each.type !== "end");
    const comesAfter = (each) => (isStop ? each.type === "end" : (each.position ?? Infinity) > turn.position);
    const index = subject.events.findIndex(comesAfter);
    subject.events.splice(index < 0 ? subject.events.length : index, 0, ...added);
  }
  return merged;
}

export class Transcript {
  /** The position of the last event received. */
  position = 0;
  hasEarlier = false;
  /** The visible events, oldest first. */
  events = [];
  /** The open approvals, which may be older than all of `events`. */
  approvals = [];
  /** The positions of the unfinished turns, by their ids. */
  unfinished = new Map();
  /** Drafts and notices about a wait, which the thread does not store. */
  #provisional = [];

  /** Start from a thread's last page. A thread that does not exist yet has none. */
  constructor(page) {
    if (!page) return;
    this.position = page.thread.length;
    this.approvals = page.approvals;
    this.unfinished = new Map(page.thread.turns.map((turn) => [turn.id, turn.position]));
    this.addEarlier(page);
  }

  addEarlier(page) {
    const first = this.events[0]?.position ?? Infinity;
    this.events = [...page.events.filter((each) => each.position < first), ...this.events];
    this.hasEarlier = page.has_more;
  }

  /** Take the next event of the stream. */
  add(event) {
    this.position = event.position ?? this.position;
    const isOfOtherTurn = (each) => each.turn !== event.turn;
    if (event.type === "end") {
      this.unfinished.delete(event.turn);
      this.approvals = this.approvals.filter(isOfOtherTurn);
      this.#provisional = this.#provisional.filter(isOfOtherTurn);
    }
    if (event.superseded_by) return;
    this.#provisional = this.#provisional.filter((each) => each.type !== "waiting" || isOfOtherTurn(each));
    if (!event.position) return this.#addProvisional(event);

    this.#provisional = this.#provisional.filter((each) => each.id !== event.id);
    this.events.push(event);
    if (event.type === "user") this.unfinished.set(event.turn, event.position);
    if (event.type === "approval") this.approvals.push(event);
    if (event.type === "answer") this.approvals = this.approvals.filter((each) => each.id !== event.approval_id);
    if (event.type === "rewind" || event.type === "reset") this.#supersede(event.covers);
  }

  #addProvisional(event) {
    const draft = this.#provisional.find((each) => each.type === "draft" && each.id === event.id);
    if (!draft) return this.#provisional.push(event);
    if (event.is_reset) {
      // A reconnect or a retraction. The view shows a new object at once.
      this.#provisional[this.#provisional.indexOf(draft)] = event;
      return;
    }
    for (const part of ["text", "reasoning"]) draft[part] = (draft[part] ?? "") + (event[part] ?? "");
  }

  #supersede({ start, end, kept }) {
    const stays = (position) => position < start || position >= end || kept.includes(position);
    this.events = this.events.filter((each) => stays(each.position));
    this.approvals = this.approvals.filter((each) => stays(each.position));
    this.unfinished = new Map([...this.unfinished].filter(([, position]) => stays(position)));
    if (start <= 1) this.hasEarlier = false;
  }

  /** Return what the turns have done that a rewind to the message at a position would supersede. */
  effectsFrom(position) {
    const taker = this.events.find((each) => each.type === "end" && each.turn_position === position)?.taker;
    // A rewind belongs to no turn.
    const isSuperseded = (each) => (each.turn_position || each.position) >= position || (taker && each.turn === taker);
    const effects = effectsOf(this.events.filter(isSuperseded));
    // Only its end names a turn's steps.
    const hasUnfinished = [...this.unfinished.values()].some((each) => each >= position);
    if (hasUnfinished || this.events[0].position > position) effects.has_unlisted_effects = true;
    return effects;
  }

  /** Return the turns in the order of their messages. A message that the agent has sent by itself is one too. */
  turns() {
    const turns = new Map();
    const turnAt = (position) => {
      if (!turns.has(position)) turns.set(position, { position, events: [], isUnfinished: false, isWorking: false });
      return turns.get(position);
    };
    const olderApprovals = this.approvals.filter((each) => each.position < this.events[0]?.position);
    for (const event of [...olderApprovals, ...this.events]) {
      if (isShown(event)) turnAt(event.turn_position ?? event.position).events.push(event);
    }
    for (const [id, position] of this.unfinished) {
      const turn = turnAt(position);
      turn.events.push(...this.#provisional.filter((each) => each.turn === id));
      turn.isUnfinished = true;
      turn.isWorking = !this.approvals.some((each) => each.turn === id);
    }
    return mergeControls([...turns.values()].sort((a, b) => a.position - b.position));
  }
}
