import { html, render } from "../shared/vendor/lit-html/lit-html.js";

/** Ask before something that cannot be undone, and return whether the user has pressed the button `label`. */
export function confirmed({ title, details, label }) {
  const dialog = document.createElement("dialog");
  dialog.setAttribute("aria-labelledby", "dialog-title");
  dialog.setAttribute("aria-describedby", "dialog-details");
  const content = html`
    <h2 id="dialog-title">${title}</h2>
    <div id="dialog-details">${details}</div>
    <div class="buttons">
      <button type="button" autofocus @click=${() => dialog.close()}>Cancel</button>
      <button type="button" class="primary" @click=${(event) => event.detail < 2 && dialog.close("yes")}>${label}</button>
    </div>
  `;
  render(content, dialog);
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue === "yes");
    });
  });
}
