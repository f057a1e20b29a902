// Rules for markdown-it that keep formulas as they were written.
// The channels have the same rules in worker_agent/channels/formatting/formulas.py.
import { anyOf } from "./backslashes.js";

const CLOSING_OF = { $$: "$$", "\\[": "\\]" };
// No search passes the next opening of its kind, which keeps the time linear.
const VERBATIM_FORMS = [
  /\\\((?:(?!\\\()[^`])*?\\\)/,
  /\\\[(?:(?!\\\[)[^`])*?\\\]/,
  /\$\$(?=[^$]*[\\^_])[^$`]+\$\$/, // Without TeX between them, dollar signs are prices.
  /\$(?=[^$]*[\\^_])[^$`\s][^$`\n]*(?<![\s\\])\$(?![0-9A-Za-z])/,
];
const VERBATIM = anyOf(VERBATIM_FORMS, "y");

/** Take a formula as text. */
export function inlineFormula(state, isSilent) {
  VERBATIM.lastIndex = state.pos;
  const match = VERBATIM.exec(state.src);
  if (!match || VERBATIM.lastIndex > state.posMax) return false;
  if (!isSilent) state.pending += match[0];
  state.pos = VERBATIM.lastIndex;
  return true;
}

/** Take a formula of several lines as code. A line with "-" or "=" would otherwise make a list or a heading. */
export function blockFormula(state, firstLine, endLine, isSilent) {
  const lastLine = closingLine(state, firstLine, endLine);
  if (lastLine === null) return false;
  if (!isSilent) {
    state.line = lastLine + 1;
    const token = state.push("code_block", "code", 0);
    token.content = state.getLines(firstLine, state.line, state.blkIndent, true);
  }
  return true;
}

function closingLine(state, firstLine, endLine) {
  const firstText = lineText(state, firstLine);
  const opening = firstText.slice(0, 2);
  const closing = CLOSING_OF[opening];
  if (!closing || firstText.includes(closing, 2)) return null;
  for (let line = firstLine + 1; line < endLine; line++) {
    const text = lineText(state, line);
    if (text.endsWith(closing)) return line;
    if (!text || text.startsWith(opening) || state.sCount[line] < state.blkIndent) break;
  }
  return null;
}

function lineText(state, line) {
  const start = state.bMarks[line] + state.tShift[line];
  return state.src.slice(start, state.eMarks[line]).trimEnd();
}
