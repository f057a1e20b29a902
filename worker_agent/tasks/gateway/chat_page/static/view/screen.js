// Decides when the page is drawn, and where the focus is afterwards.

export const $ = (selector) => document.querySelector(selector);
export const touchScreen = matchMedia("(pointer: coarse)");

let paint = null;
let frame = 0;

/** Show what a function paints, from now on. */
export function show(painter) {
  paint = painter;
  draw();
}

export function draw() {
  cancelAnimationFrame(frame);
  frame = 0;
  const focused = document.activeElement;
  paint?.();
  // Otherwise a keyboard would start again at the top of the page, and a screen reader would fall silent.
  if (focused && !focused.isConnected && document.activeElement === document.body) restFocus();
}

/** Draw at most once per frame. A hidden tab has no frames, but its title still shows. */
export function drawSoon() {
  if (document.hidden) draw();
  else frame ||= requestAnimationFrame(draw);
}

/** A phone's keyboard would cover the conversation, so there the focus goes to that. */
function restFocus() {
  if ($("[data-menu]")) $(".new").focus();
  else $(touchScreen.matches ? "following-scroller" : "#message")?.focus({ preventScroll: true });
}

export function focusComposer() {
  draw();
  if (!touchScreen.matches) $("#message")?.focus();
}
