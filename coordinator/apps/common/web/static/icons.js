import { html } from "./vendor/lit-html/lit-html.js";

const PATHS = {
  attach: "M6.5 8v8a5.5 5.5 0 0 0 11 0V6.5a3.5 3.5 0 0 0-7 0V16",
  bell: "M5 17h14l-2-3v-4a5 5 0 0 0-10 0v4zM10 20h4",
  check: "M5 13l4 4L19 7",
  chevron: "M9 6l6 6-6 6",
  clock: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18M12 7.5V12l3 2",
  close: "M6 6l12 12M18 6L6 18",
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  delete: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13",
  down: "M12 5v14M6 13l6 6 6-6",
  edit: "M4 20l1-5L16 4l4 4L9 19zM13 7l4 4",
  file: "M6 3h8l5 5v13H6zM13 3v6h6",
  info: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18M12 11.5V16M12 8v.01",
  leave: "M10 4H5v16h5M10 12h10M16 8l4 4-4 4",
  menu: "M4 7h16M4 12h16M4 17h16",
  more: "M5 12h1M11.5 12h1M18 12h1",
  plus: "M12 5v14M5 12h14",
  regenerate: "M19 15a7.5 7.5 0 1 1 0-6M20 4v5h-5",
  search: "M10.5 4a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13M15.5 15.5L20 20",
  send: "M12 19V5M6 11l6-6 6 6",
  shield: "M12 3l7 3v6c0 4-3 7-7 9-4-2-7-5-7-9V6z",
  stop: "M8 8h8v8H8z",
  theme: "M20 14a8 8 0 1 1-10-10 7.5 7.5 0 0 0 10 10z",
};

export function icon(name) {
  return html`<svg class="icon icon-${name}" viewBox="0 0 24 24" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
}

export function iconButton(name, label, onClick) {
  return html`<button type="button" class="quiet" aria-label=${label} title=${label} @click=${onClick}>${icon(name)}</button>`;
}
