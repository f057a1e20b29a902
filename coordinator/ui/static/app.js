// Live updates, actions, charts and task output. The server renders all markup, except for messages.
import { showOwnAnswer, updateQuestions } from "./questions.js";
import { readEvents } from "./shared/events.js";
import { patch } from "./shared/patch.js";

const OUTPUT_CHARS_MAX = 500_000;
const POLL_MS = 1000;
const TIMEOUT_MS = 15000;
const TOAST_MS = 6000;
const $ = (selector) => document.querySelector(selector);
const root = document.documentElement;

/** Fetch with the session, which is not a cookie because other ports of this host would get that. */
const send = (url, options) => fetch(url, { ...options, headers: { "X-Session": localStorage.session ?? "none" } });
const parse = async (response) => new DOMParser().parseFromString(await response.text(), "text/html");

/** Replace the empty page that a navigation gets. */
async function load() {
  const response = await send(location.href);
  if (response.redirected) return location.replace(response.url);
  const page = await parse(response);
  document.title = page.title;
  document.body.replaceWith(page.body);
  document.getElementById(location.hash.slice(1))?.scrollIntoView();
}

if ($("#loading")) await load().catch(() => ($("#loading").textContent = "The dashboard server is not responding."));
const main = $("#main");

// Live updates

let isPaused = false;
let latestRefresh = 0;

async function refresh() {
  const number = ++latestRefresh;
  let fresh = null;
  try {
    const response = await send(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.redirected || response.status === 403) return location.reload();
    fresh = (await parse(response)).querySelector("#main");
  } catch {
    // The notice below reports it.
  }
  if (number !== latestRefresh) return;
  $("#offline").hidden = Boolean(fresh);
  for (const each of fresh?.querySelectorAll("details[id]") ?? []) {
    each.open = document.getElementById(each.id)?.open ?? each.open;
  }
  // A question that has closed while an action is under way may have got this page's own answer.
  if (fresh) updateQuestions(fresh, { mayClose: !unanswered });
  if (fresh) patch(main, fresh);
  else main.classList.add("stale");
  updateWidgets();
}

async function poll() {
  if (!document.hidden && !isPaused) await refresh();
  setTimeout(poll, POLL_MS);
}

function updateWidgets() {
  $("#live").dataset.state = isPaused ? "paused" : main.matches(".stale") ? "stale" : "live";
  $("#live").textContent = { paused: "○ Paused", stale: "▲ Stale", live: "● Live" }[$("#live").dataset.state];
  followOutput();
  drawCharts();
  if ($("[data-events]")) import("./turns.js").then(({ drawTurns }) => drawTurns());
}

// Charts

const drawn = new WeakMap();
let plotlyScript;

function drawCharts() {
  if (!$("[data-figure]")) return;
  if (!window.Plotly) {
    plotlyScript ??= document.head.appendChild(
      Object.assign(document.createElement("script"), { src: $("meta[name=plotly]").content, onload: drawCharts }),
    );
    return;
  }
  const style = getComputedStyle(root);
  const color = (name) => style.getPropertyValue(name);
  for (const chart of document.querySelectorAll("[data-figure]")) {
    const { firstElementChild: plot, clientWidth: width, clientHeight: height } = chart;
    const version = root.dataset.theme + width + chart.dataset.figure;
    if (drawn.get(plot) === version) continue;
    drawn.set(plot, version);
    const figure = JSON.parse(chart.dataset.figure, (key, value) => (key.endsWith("color") ? color(value) : value));
    const layout = {
      ...figure.layout,
      width,
      height,
      dragmode: false,
      uirevision: true,
      paper_bgcolor: color("--card"),
      plot_bgcolor: color("--card"),
      font: { family: style.fontFamily, size: 12, color: color("--muted") },
    };
    Plotly.react(plot, figure.data, layout, { displayModeBar: false });
  }
}

// Task output

let followed, stream;

/** Read server-sent events as EventSource does, which cannot send the session. */
function openEvents(url) {
  const [events, stop] = [new EventTarget(), new AbortController()];
  async function read() {
    const response = await send(url, { signal: stop.signal, redirect: "error" });
    if (!response.ok) return;
    events.dispatchEvent(new Event("open"));
    for await (const { type, data } of readEvents(response)) {
      if (stop.signal.aborted) return;
      events.dispatchEvent(new MessageEvent(type, { data }));
    }
  }
  const connect = () => stop.signal.aborted || read().catch(() => {}).then(() => setTimeout(connect, POLL_MS));
  connect();
  return Object.assign(events, { close: () => stop.abort() });
}

function followOutput() {
  // Browsers allow six connections per server, so hidden tabs must release theirs.
  const element = document.hidden ? null : $("[data-stream]");
  if (element === followed) return;
  followed = element;
  stream?.close();
  if (!element) return;
  const shown = new Map(); // Text nodes by STAGE.INDEX, oldest first.
  let previous, scrollRequest, chars;
  const discard = (id) => {
    chars -= shown.get(id)?.length ?? 0;
    shown.get(id)?.remove();
    shown.delete(id);
  };
  stream = openEvents(element.dataset.stream);
  stream.addEventListener("open", () => (previous = null));
  stream.addEventListener("end", (event) => {
    stream.close();
    const note = JSON.parse(event.data);
    if (note) element.append(`[${note}]`);
  });
  stream.addEventListener("message", (event) => {
    if (!scrollRequest) {
      // Follow the output unless the user has scrolled up. Measuring forces a layout, so do it once per frame.
      const isAtEnd = element.scrollHeight - element.scrollTop - element.clientHeight < 2;
      scrollRequest = requestAnimationFrame(() => {
        if (isAtEnd) element.scrollTop = element.scrollHeight;
        scrollRequest = null;
      });
    }
    const output = JSON.parse(event.data);
    if (!previous) {
      // A reconnection starts all output again.
      element.replaceChildren();
      delete element.dataset.cut;
      shown.clear();
      chars = 0;
    }
    if (output.stage !== previous?.stage) element.append(document.createElement("samp"));
    if (output.retracted) {
      for (const index of output.retracted) discard(`${output.stage}.${index}`);
    } else {
      shown.set(`${output.stage}.${output.index}`, element.lastChild.appendChild(new Text(output.text)));
      chars += output.text.length;
    }
    while (chars > OUTPUT_CHARS_MAX && shown.size > 1) {
      discard(shown.keys().next().value);
      element.dataset.cut = "[earlier output is not shown]";
    }
    previous = output;
  });
}

// Actions

const submitting = new Set(); // The URL and the fields of each action that is under way.
let unanswered = 0;
let outcomes = []; // Those of actions that overlap in time, so that none hides another.
let toastTimer;

/** Show a message. Only a good one goes away by itself. */
function toast(text, tone = "good") {
  clearTimeout(toastTimer);
  Object.assign($("#toast"), { textContent: text, className: tone });
  if (text && tone === "good") toastTimer = setTimeout(() => toast(""), TOAST_MS);
}

function showOutcomes() {
  const texts = outcomes.map(({ error, message }) => (error ? `Error: ${error}` : message));
  if (unanswered) texts.push("Sending…");
  const hasError = outcomes.some(({ error }) => error);
  toast(texts.join(" · "), hasError ? "bad" : unanswered ? "busy" : "good");
}

/** Return the server's `Done`, or an `error`. */
async function post(url, fields) {
  try {
    const response = await send(url, { method: "POST", body: fields });
    return response.ok ? await response.json() : { error: (await response.text()) || `status ${response.status}` };
  } catch {
    return { error: "the dashboard server did not respond; check the result before you try again" };
  }
}

async function submit(form, fields) {
  if (!unanswered) outcomes = [];
  unanswered += 1;
  showOutcomes();
  const done = await post(form.action, fields);
  unanswered -= 1;
  outcomes.push(done);
  showOutcomes();
  if (done.session) localStorage.session = done.session;
  if (done.location) {
    sessionStorage.toast = done.message;
    return location.assign(done.location);
  }
  if (!done.error) showOwnAnswer(form);
  if (main) await refresh();
}

function signInFromLink() {
  const form = $("#login");
  if (!form || !location.hash.startsWith("#fleet_")) return;
  const fields = new URLSearchParams({ token: location.hash.slice(1), next: form.next.value, is_link: 1 });
  history.replaceState(null, "", location.pathname + location.search);
  submit(form, fields);
}

addEventListener("submit", (event) => {
  const form = event.target;
  if (form.method !== "post") return;
  event.preventDefault();
  const fields = new URLSearchParams(new FormData(form));
  const request = `${form.action} ${fields}`;
  if (submitting.has(request)) return; // A double click. Another value from the same form is an action of its own.
  submitting.add(request);
  submit(form, fields).finally(() => submitting.delete(request));
});
addEventListener("click", (event) => {
  if (event.target.matches("#toast")) toast("");
  if (!event.target.matches("a[data-in-place]") || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  history.replaceState(null, "", event.target.href);
  refresh();
});
addEventListener("keydown", (event) => event.key === "Escape" && toast(""));
addEventListener("hashchange", signInFromLink);

toast(sessionStorage.toast ?? "");
delete sessionStorage.toast;
signInFromLink();
if (main) {
  addEventListener("themechange", drawCharts);
  $("#live").addEventListener("click", () => {
    isPaused = !isPaused;
    updateWidgets();
  });
  addEventListener("resize", drawCharts);
  addEventListener("visibilitychange", followOutput);
  updateWidgets();
  setTimeout(poll, POLL_MS);
}
