// Keeps what a user has not sent, or the cluster has not confirmed, across a reload of this tab.

const SLOTS = ["typed", "edit", "title", "unsent"];
/** The keys whose value the browser has had no room for. */
const overflowed = new Set();

/** Return whether a reload would lose a text. */
export function hasOverflowed() {
  return overflowed.size > 0;
}

/** Forget what another user has left in this tab. */
export function claimStorage(user) {
  if (sessionStorage.getItem("user") !== user) sessionStorage.clear();
  sessionStorage.setItem("user", user);
}

/** Return the ids of the user's threads for which something is kept. */
export function storedThreadIds(user) {
  const ids = SLOTS.flatMap((slot) => {
    const prefix = `${slot}/${encodeURIComponent(user)}/`;
    const keys = Object.keys(sessionStorage).filter((key) => key.startsWith(prefix));
    return keys.map((key) => key.slice(prefix.length));
  });
  return [...new Set(ids)];
}

/** One thread's text in each of the `SLOTS`. */
export class ThreadStorage {
  #suffix;

  constructor(user, threadId) {
    this.#suffix = `/${encodeURIComponent(user)}/${threadId}`;
  }

  get(slot) {
    return sessionStorage.getItem(slot + this.#suffix) ?? "";
  }

  set(slot, text) {
    const key = slot + this.#suffix;
    sessionStorage.removeItem(key); // If the new text does not fit, an older one must not come back.
    overflowed.delete(key);
    try {
      if (text) sessionStorage.setItem(key, text);
    } catch {
      overflowed.add(key);
    }
  }
}
