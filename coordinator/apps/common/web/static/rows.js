// A rule for markdown-it that keeps all the text of a table's row.
//
// The parser divides a row at every unescaped pipe, even in code, and drops the cells that the header has no column
// for. So a row that does not fit its header is divided again here.
// The channels have the same rule in worker_agent/channels/formatting/rows.py.
import { anyOf, CODE_SPAN } from "./backslashes.js";

// In both patterns, a match that is a single pipe ends a cell. Any other match is skipped.
const STANDARD_PIPES = /\\\||\|/g;
const PIPES_OUTSIDE_SPANS = anyOf(
  [
    CODE_SPAN,
    /\\\((?:(?!\\\().)*?\\\)/, // \(a|b\)
    /\$[^\s$][^$]*(?<!\s)\$(?![0-9])/, // $|x|$, but not two prices.
    /\b[A-Za-z]:\\[^\s|]*/, // The backslash that ends C:\data\ is no escape.
    STANDARD_PIPES,
  ],
  "g",
);
/** The indentation and the quotation marks of the blocks around a table. */
const LINE_PREFIX = /^[\s>]+/;

/** Refill the cells of each row that has more or fewer than its header. */
export function refitRows({ src, tokens }) {
  const lines = src.split("\n");
  let cells = [];
  let row = "";
  for (const [index, token] of tokens.entries()) {
    if (token.type === "tr_open") {
      cells = [];
      row = lines[token.map[0]].replace(LINE_PREFIX, "").trimEnd();
    } else if (token.type === "td_open") {
      cells.push(tokens[index + 1]);
    } else if (token.type === "tr_close" && cells.length > 0) {
      refit(row, cells);
    }
  }
}

function refit(row, cells) {
  if (split(row, STANDARD_PIPES).length === cells.length) return;
  const texts = split(row, PIPES_OUTSIDE_SPANS);
  while (texts.at(-1)?.trim() === "") texts.pop();
  // The last column takes whatever is left over.
  const rest = texts.splice(cells.length - 1);
  texts.push(rest.join("|"));
  for (const [column, cell] of cells.entries()) cell.content = (texts[column] ?? "").replaceAll("\\|", "|").trim();
}

function split(row, pipes) {
  const texts = [];
  let start = 0;
  for (const match of row.matchAll(pipes)) {
    if (match[0] !== "|") continue;
    if (match.index > 0) texts.push(row.slice(start, match.index));
    start = match.index + 1;
  }
  if (start < row.length) texts.push(row.slice(start));
  return texts;
}
