/** `crypto.randomUUID` exists only with HTTPS or on localhost. */
export function newId() {
  return Array.from(crypto.getRandomValues(new Uint8Array(8)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

export function isRandomId(id) {
  return /^[0-9a-f]{16}$/.test(id);
}
