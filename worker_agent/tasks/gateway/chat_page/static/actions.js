// Carries out what a user has asked of one thread. action_kinds.js has the requests, and commands.js makes the actions.
//
// 1. An action stays in `pending`, which the page shows, until it has taken effect or has left a notice.
// 2. It is tried until the cluster confirms or refuses it, also after a reload, unless the user cancels it.
// 3. The transcript overrules a refusal or a cancellation, because an earlier try may have arrived.
// 4. An action with a `createdMs` is for the thread that was created then, and never for a later one with its id.
import { KINDS } from "./action_kinds.js";
import { pause, Refusal } from "./gateway.js";

const topicOf = (action) => (action.kind === "answer" ? action.id : action.kind);

export class Actions {
  /** Oldest first. Each is JSON but for its `files`, with a `kind`, an `id`, and a `label` for the user. */
  pending = [];
  /** What the user must be told: a `text`, whether it `isFailure`, and the `action` that it is about, if any. */
  notices = [];

  #thread;
  #storage;
  /** The actions that were refused or cancelled after a try that may have arrived. */
  #abandoned = [];
  /** The AbortController of each action that has been started. */
  #requests = new WeakMap();

  constructor(thread, storage) {
    this.#thread = thread;
    this.#storage = storage;
  }

  get unconfirmed() {
    return this.pending.filter((each) => !each.isConfirmed);
  }

  /** Return the first unconfirmed action of a kind, or undefined. */
  find(kind) {
    return this.unconfirmed.find((each) => each.kind === kind);
  }

  /** Return an abandoned message that equals a draft, or undefined. The cluster stores a message once for each id. */
  findEarlierTry(draft) {
    return this.#abandoned.find((each) => each.kind === "message" && draft.equals(each));
  }

  /** Continue with what a reload has interrupted. */
  resume() {
    const stored = JSON.parse(this.#storage.get("unsent") || "[]");
    this.pending = stored.map((each) => ({ kind: "message", label: "Send a message", ...each, files: [], mayHaveArrived: true }));
    this.#advance();
  }

  /** Start an action. It replaces an unconfirmed one with its id, such as another answer to the same question. */
  add(action) {
    const replaced = this.unconfirmed.find((each) => each.id === action.id);
    if (replaced) this.#abort(replaced);
    action.mayHaveArrived = Boolean(replaced?.mayHaveArrived) || this.#abandoned.some((each) => each.id === action.id);
    this.#abandoned = this.#abandoned.filter((each) => each.id !== action.id);
    // The user has acted on these notices. Any other stays until it is dismissed.
    this.notices = this.notices.filter((each) => each.topic !== topicOf(action));
    this.pending = [...this.pending, action];
    this.#advance();
  }

  /** Stop trying some unconfirmed actions. Messages return to the composer. */
  cancel(actions) {
    const cancelled = actions.filter((each) => this.unconfirmed.includes(each));
    this.#abandon(cancelled);
    for (const action of cancelled) {
      action.isCancelled = true;
      const doubt = action.mayHaveArrived ? "It may already have reached the server." : "Nothing was sent.";
      this.notify(`Cancelled: ${action.label}. ${doubt}`, { action });
    }
    this.#advance();
  }

  /** Show a notice until it is dismissed, or until the next action with its `topic`. */
  notify(text, { action = null, isFailure = false, topic = action && topicOf(action) } = {}) {
    this.notices = [...this.notices.filter((each) => each.text !== text), { text, action, isFailure, topic }];
  }

  dismiss(notice) {
    this.notices = this.notices.filter((each) => each !== notice);
  }

  /** End the actions whose outcome the transcript shows. The stream and a response can arrive in either order. */
  settle() {
    const { transcript } = this.#thread;
    const count = this.pending.length;
    for (const action of this.pending) {
      const kind = KINDS[action.kind];
      const loss = kind.lossIn?.(action, transcript.events);
      if (kind.isApplied?.(action, transcript.events)) {
        this.#remove(action);
        if (!action.isConfirmed) this.#thread.onApplied(action);
      } else if (loss) {
        this.#fail(action, new Refusal(409, loss, true));
      } else if (action.isConfirmed && !kind.isAwaited?.(action, transcript)) {
        this.#remove(action);
      }
    }
    for (const action of this.#abandoned) {
      if (KINDS[action.kind].isApplied?.(action, transcript.events)) this.#overrule(action);
    }
    if (this.pending.length < count) this.#advance();
  }

  /** Forget the confirmed actions, whose effects have been deleted with the thread. */
  forgetConfirmed() {
    this.pending = this.unconfirmed;
  }

  /** Start the actions whose turn it is, and keep all for a reload. */
  #advance() {
    const next = this.unconfirmed.find((each) => KINDS[each.kind].isOrdered);
    for (const action of this.unconfirmed) {
      const mayStart = action === next || !KINDS[action.kind].isOrdered;
      if (mayStart && !this.#requests.has(action)) this.#run(action);
    }
    // Files would not fit, so only their names are kept.
    const stored = this.unconfirmed.map(({ files, ...rest }) => ({ lostFiles: files?.map((each) => each.name), ...rest }));
    this.#storage.set("unsent", stored.length ? JSON.stringify(stored) : "");
    this.#thread.onChange();
  }

  async #run(action) {
    const request = new AbortController();
    this.#requests.set(action, request);
    const isWanted = () => this.pending.includes(action);
    let attachments;
    while (isWanted()) {
      try {
        attachments ??= await KINDS[action.kind].prepare?.(action, this.#thread.gateway);
        action.result = await this.#try(action, attachments, request.signal);
        if (isWanted()) this.#confirm(action);
        break;
      } catch (error) {
        if (error instanceof Refusal) {
          if (isWanted()) this.#fail(action, error);
          break;
        }
      }
      action.isRetrying = true;
      this.#thread.onChange();
      await pause();
    }
    this.#advance();
  }

  async #try(action, attachments, signal) {
    const thread = this.#thread;
    const kind = KINDS[action.kind];
    // This read also fails first if there is no network, so that cancelling the action is then certain.
    const head = action.createdMs ? await thread.readHead(signal) : null;
    if (action.createdMs && head?.created_unix_ms !== action.createdMs) {
      if (action.kind === "delete" && !head) return null;
      throw new Refusal(404, head ? "the chat was deleted, and has begun again since." : "the chat has been deleted.", true);
    }
    signal.throwIfAborted();
    action.mayHaveArrived = true;
    try {
      return await kind.send(action, (method, path, value) => thread.call(method, path, value, signal), attachments);
    } catch (error) {
      if (error.status !== 409) throw error;
      if (head?.length > action.seen) throw new Refusal(409, "the chat has changed in the meantime.", true);
      if (!kind.lossIn) throw error;
      // An earlier try may have won. The transcript would not tell, if the thread is not open.
      const { events } = await thread.call("GET", `?after=${action.position}&limit=1000`, undefined, signal);
      if (kind.isApplied(action, events)) return null;
      throw new Refusal(409, kind.lossIn(action, events) || "the question had already been closed.", true);
    }
  }

  #confirm(action) {
    action.isConfirmed = true;
    this.#thread.onApplied(action);
    this.settle();
  }

  #fail(action, error) {
    // The messages behind a message must not overtake it.
    const later = this.unconfirmed.slice(this.unconfirmed.indexOf(action));
    this.#abandon(action.kind === "message" ? later.filter((each) => each.kind === "message") : [action]);
    const text = error.isDefinite ? `${KINDS[action.kind].failure(action)}: ${error.message}` : error.message;
    this.notify(text, { action, isFailure: true });
  }

  #abandon(actions) {
    for (const action of actions) this.#abort(action);
    this.#abandoned.push(...actions.filter((each) => each.mayHaveArrived));
    this.#thread.draft.takeBack(actions.filter((each) => each.kind === "message"));
  }

  /** Correct what the page has said of an action that has taken effect after all. What the user has changed stays. */
  #overrule(action) {
    const { draft } = this.#thread;
    this.#abandoned = this.#abandoned.filter((each) => each !== action);
    this.notices = this.notices.filter((each) => each.action !== action);
    if (action.kind === "message" && draft.equals(action)) draft.clearMessage();
    if (action.isCancelled) this.notify(`Cancelled too late: ${action.label}. It has taken effect.`, { action, isFailure: true });
  }

  #abort(action) {
    this.#requests.get(action)?.abort();
    this.#remove(action);
  }

  #remove(action) {
    this.pending = this.pending.filter((each) => each !== action);
  }
}
