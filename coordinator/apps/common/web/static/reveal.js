// Decides how much of a growing text to show. It has no clock and does no I/O.
//
// A busy worker sends a reply in a few large pieces. Each is spread over the time until the next one is expected.
// The result depends on the time and not on a count of frames, so a slow or hidden page does not fall behind.

/** Workers send text at least this often (`TICK_S_MAX`). A longer gap is a pause of the model. */
const GAP_MS_MAX = 1000;
/** Keeps the text moving if the next piece is a little late. */
const GAP_MARGIN = 1.2;

export class Reveal {
  #start;
  #end;

  /** Start with a text that is shown in full. */
  constructor(length, nowMs) {
    this.#start = { length, timeMs: nowMs };
    this.#end = this.#start;
  }

  /** Take the length after another piece. It can be less than before, if the piece has completed some markup. */
  update(length, nowMs) {
    const gapMs = Math.min(nowMs - this.#start.timeMs, GAP_MS_MAX);
    // Two pieces in quick succession must not rush out the rest of the first.
    const endMs = Math.max(this.#end.timeMs, nowMs + gapMs * GAP_MARGIN);
    this.#start = { length: Math.min(this.lengthAt(nowMs), length), timeMs: nowMs };
    this.#end = { length, timeMs: endMs };
  }

  lengthAt(nowMs) {
    if (nowMs >= this.#end.timeMs) return this.#end.length;
    const progress = (nowMs - this.#start.timeMs) / (this.#end.timeMs - this.#start.timeMs);
    return this.#start.length + Math.ceil(progress * (this.#end.length - this.#start.length));
  }

  isDoneAt(nowMs) {
    return this.lengthAt(nowMs) === this.#end.length;
  }
}

/** Firefox before version 125 has none. */
const graphemes = Intl.Segmenter ? new Intl.Segmenter() : null;

/** Round a length up, so that it splits neither an emoji nor a letter from its accents. */
export function roundUpToGrapheme(text, length) {
  if (!graphemes) return text.length;
  const last = graphemes.segment(text).containing(length - 1);
  return last ? last.index + last.segment.length : length;
}
