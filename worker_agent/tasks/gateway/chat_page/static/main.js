// Signs in, and connects the chat to the browser.
import { Chat } from "./chat.js";
import { Gateway } from "./gateway.js";
import { claimStorage } from "./storage.js";
import { showChat, showMessage } from "./view/page.js";
import { drawSoon, focusComposer } from "./view/screen.js";

const ASK_FOR_LINK = "Ask whoever runs this assistant for a link. They can make one with:";
const LINK_COMMAND = "clusterctl threads link --user NAME";
const fromAddress = (name) => new URLSearchParams(location.hash.slice(1)).get(name);

let chat = null;

/** Return the position of the message that the address names, or 0. */
function positionInAddress() {
  return /^\d{1,9}$/.test(fromAddress("at")) ? Number(fromAddress("at")) : 0;
}

/** Return the chat of the link's user, or else of the one who has signed in before, or null. */
async function signIn() {
  const linked = fromAddress("token");
  if (linked) history.replaceState(null, "", location.pathname); // A copied address must not give the token away.
  const token = linked || localStorage.chatToken;
  if (!token) return null;
  const gateway = new Gateway(encodeURIComponent(token));
  const session = await gateway.callWithRetries("GET", "chat/session");
  // Any site can send a browser to a link of its own, and would then read what the user writes.
  const isSwitch = linked && localStorage.chatToken && localStorage.chatUser !== session.user;
  if (isSwitch && !confirm(`You are signed in as ${localStorage.chatUser}. Switch to ${session.user}?`)) return signIn();
  localStorage.chatToken = token;
  localStorage.chatUser = session.user;
  claimStorage(session.user);
  return new Chat(gateway, session);
}

function showSignedOut(title) {
  chat?.close();
  chat = null;
  showMessage(title, ASK_FOR_LINK, LINK_COMMAND);
}

async function start() {
  const threadId = fromAddress("thread");
  const position = positionInAddress();
  showMessage("Connecting…");
  const signedIn = await signIn();
  if (!signedIn) return showSignedOut("You need a link to sign in");
  if (!signedIn.task) return showMessage("There is nobody to talk to", "This link allows no task that takes a message.");
  await signedIn.start(threadId, position);
  chat = signedIn;
  chat.onChange = drawSoon;
  chat.gateway.onSignedOut = () => showSignedOut("Your link is no longer valid");
  showChat(chat);
  focusComposer();
}

addEventListener("hashchange", () => {
  if (fromAddress("token")) return location.reload();
  if (!chat || !fromAddress("thread")) return;
  chat.open(fromAddress("thread"), positionInAddress());
  focusComposer();
});
addEventListener("storage", (event) => {
  // Another tab has signed out, or in as somebody else.
  if (event.key === "chatUser") location.reload();
});
addEventListener("visibilitychange", () => chat?.connect());
addEventListener("beforeunload", (event) => chat?.hasUnsavedWork && event.preventDefault());

start().catch((error) => {
  if (error.status === 401) showSignedOut("Your link is no longer valid");
  else showMessage("Cannot sign in", error.message);
});
