// Update nodes in place, which preserves focus, selection, scrolling and what the user has typed.

/** Make a node like another. A different `data-key` replaces it, and `data-keep` leaves it alone. */
export function patch(node, wanted) {
  if (node.isEqualNode(wanted)) return;
  if (node instanceof Text && wanted instanceof Text && wanted.data.startsWith(node.data)) {
    return node.appendData(wanted.data.slice(node.length));
  }
  if (node.nodeName !== wanted.nodeName || !node.dataset || node.dataset.key !== wanted.dataset.key) {
    return node.replaceWith(wanted);
  }
  if ("keep" in node.dataset && "keep" in wanted.dataset) return;
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  patchChildren(node, wanted);
}

export function patchChildren(node, wanted) {
  const old = [...node.childNodes];
  const fresh = [...wanted.childNodes];
  fresh.forEach((child, index) => (old[index] ? patch(old[index], child) : node.append(child)));
  old.slice(fresh.length).forEach((child) => child.remove());
}
