/** Stays at its end while its one child grows, unless the user has scrolled up. It then has the attribute `away`. */
class FollowingScroller extends HTMLElement {
  #lastTop = 0;
  #observer = new ResizeObserver(() => this.hasAttribute("away") || this.toEnd());

  connectedCallback() {
    this.#observer.observe(this);
    this.#observer.observe(this.firstElementChild);
    this.onscroll = () => this.#noteScroll();
  }

  disconnectedCallback() {
    this.#observer.disconnect();
  }

  /** Any move upwards counts. With a minimum distance, a fast stream would pull the user back first. */
  #noteScroll() {
    const isAtEnd = this.scrollHeight - this.scrollTop - this.clientHeight < 2;
    if (isAtEnd) this.removeAttribute("away");
    else if (this.scrollTop < this.#lastTop) this.setAttribute("away", "");
    this.#lastTop = this.scrollTop;
  }

  /** Scroll to an element, give it the focus, and stay there. */
  reveal(element) {
    this.setAttribute("away", "");
    element.scrollIntoView({ block: "start" });
    element.focus({ preventScroll: true });
    this.#noteScroll();
  }

  toEnd() {
    this.removeAttribute("away");
    this.scrollTop = this.scrollHeight;
    this.#lastTop = this.scrollTop;
  }
}

customElements.define("following-scroller", FollowingScroller);
