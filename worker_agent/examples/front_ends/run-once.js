// Runs each call of the page's tools once in this browser. The files that connect a page to a thread import it.
const PREFIX = "fleet-tool-call/";
const KEEP_MS = 30 * 24 * 3600 * 1000;
const INTERRUPTED = "The page was closed while this tool ran, so its outcome is unknown.";

/**
 * Return the result of `run`, or that of the earlier run with this key.
 * Every tab is offered an open call, and so is a page that was reloaded before its result arrived.
 */
export function runOnce(key, run) {
  const name = PREFIX + key;
  return navigator.locks.request(name, async () => {
    const outcome = JSON.parse(localStorage.getItem(name)) ?? (await runAndStore(name, run));
    if ("error" in outcome) throw new Error(outcome.error);
    return outcome.result;
  });
}

async function runAndStore(name, run) {
  forgetOld();
  // A page that closes releases its lock, and leaves this behind.
  store(name, { error: INTERRUPTED });
  let outcome;
  try {
    outcome = { result: await run() };
  } catch (error) {
    outcome = { error: String(error?.message ?? error) };
  }
  try {
    store(name, outcome);
  } catch (error) {
    console.warn("The tool's result is not stored, so other tabs will report an unknown outcome.", error);
  }
  return outcome;
}

function store(name, outcome) {
  localStorage.setItem(name, JSON.stringify({ ...outcome, storedAt: Date.now() }));
}

function forgetOld() {
  const names = Object.keys(localStorage).filter((each) => each.startsWith(PREFIX));
  for (const name of names) {
    if (JSON.parse(localStorage.getItem(name))?.storedAt < Date.now() - KEEP_MS) localStorage.removeItem(name);
  }
}
