// Show that a table has columns out of view. A phone has no scroll bar, so the table would look whole.

/** Has the states `cut-left` and `cut-right` for the styles. Patching a streamed reply would remove an attribute. */
class ScrollingTable extends HTMLElement {
  #states = this.attachInternals().states;
  // The cue changes the layout, which an observer's callback must not do.
  #observer = new ResizeObserver(() => requestAnimationFrame(() => this.#measure()));

  connectedCallback() {
    const scroller = this.firstElementChild;
    scroller.onscroll = () => this.#measure();
    this.#observer.observe(scroller);
    this.#observer.observe(scroller.firstElementChild);
  }

  disconnectedCallback() {
    this.#observer.disconnect();
  }

  #measure() {
    const scroller = this.firstElementChild;
    const visible = scroller.getBoundingClientRect();
    const table = scroller.firstElementChild.getBoundingClientRect();
    // Scrolling to the end can leave a fraction of a pixel.
    this.#setState("cut-left", visible.left - table.left > 1);
    this.#setState("cut-right", table.right - visible.right > 1);
  }

  #setState(name, isSet) {
    if (isSet) this.#states.add(name);
    else this.#states.delete(name);
  }
}

customElements.define("scrolling-table", ScrollingTable);

/** Let a table scroll sideways, also by keyboard. */
export function makeScrollable(table) {
  const frame = document.createElement("scrolling-table");
  const scroller = Object.assign(document.createElement("div"), { tabIndex: 0 });
  table.replaceWith(frame);
  frame.append(scroller);
  scroller.append(table);
}
