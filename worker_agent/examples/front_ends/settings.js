// The page's address ends with #token=TOKEN&task=TASK. A real application gets the token from its own sign-in.
const settings = new URLSearchParams(location.hash.slice(1));
export const gateway = settings.get("gateway") ?? "http://127.0.0.1:7501";
export const task = settings.get("task") ?? "chat";
export const threadId = settings.get("thread") ?? "main";
export const headers = { Authorization: `Bearer ${settings.get("token")}` };

/** The page's own tool. */
export function paint({ color }) {
  console.log("painting", color);
  document.body.style.background = color;
  return `The page is ${color}.`;
}
