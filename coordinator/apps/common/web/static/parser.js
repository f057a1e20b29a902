// Parse a model's Markdown so that no character of a number, a name or an address is lost.
// The channels follow the same rules, and tests/support/markdown_cases.py holds both to them.
import { literalMarkup } from "./backslashes.js";
import { blockFormula, inlineFormula } from "./formulas.js";
import { refitRows } from "./rows.js";
import MarkdownIt from "./vendor/markdown-it/markdown-it.esm.min.mjs";

export const SAFE_URL = /^(https?:\/\/|mailto:)/i;
const LINE_BREAK = /<br ?\/?>/i;
// What precedes a * or _ in a formula, a path or a URL. The letters are Latin, Greek and Cyrillic only, because
// Chinese has no spaces around emphasis.
const WORD_END = /[A-Za-z0-9\u00c0-\u052f/\\=)\]%°²³€]$/;
const EXTENSION_START = /^\.(?!\.)/;

export const parser = new MarkdownIt({ html: false, linkify: true, breaks: true });
const { escapeHtml } = parser.utils;
parser.validateLink = (url) => SAFE_URL.test(url);
parser.disable("reference"); // It would hide a list of sources.
parser.block.ruler.after("fence", "formula", blockFormula, { alt: ["paragraph"] });
parser.inline.ruler.before("escape", "formula", inlineFormula);
parser.inline.ruler.after("formula", "literal_markup", literalMarkup);
parser.core.ruler.after("block", "refit_rows", refitRows);
parser.core.ruler.push("literal_markers", (state) => state.tokens.forEach(keepLiteralMarkers));
parser.core.ruler.push("cell_breaks", breakCells);
parser.renderer.rules.image = imageAsLink;
parser.renderer.rules.list_item_open = numberedItem;
parser.renderer.rules.th_open = alignedCell;
parser.renderer.rules.td_open = alignedCell;

/** Return the text that follows a link to show where it leads, or "" if its label does. */
export function linkNote(label, url) {
  const site = siteOf(url);
  const isShown = [label, `mailto:${label}`, `http://${label}`].includes(url) || (site && label === site);
  return !url || isShown ? "" : ` (${site || url})`;
}

function siteOf(url) {
  try {
    return new URL(url).hostname.replace(/^www\./, "");
  } catch {
    return "";
  }
}

/** Turn the markers of emphasis back into text where they are part of a word. */
function keepLiteralMarkers(block) {
  const openings = [];
  let textBefore = "";
  const tokens = block.children ?? [];
  for (const [index, token] of tokens.entries()) {
    if (["em_open", "strong_open"].includes(token.type)) {
      // As in ".*" and "*.py".
      const isWildcard = token.markup === "*" && (textBefore.endsWith(".") || EXTENSION_START.test(tokens[index + 1].content));
      const isLiteral = isWildcard || token.markup === "__" || WORD_END.test(textBefore.slice(-1));
      openings.push({ opening: token, isLiteral });
    } else if (["em_close", "strong_close"].includes(token.type)) {
      const { opening, isLiteral } = openings.pop();
      if (isLiteral) [opening, token].forEach(makeText);
    } else {
      textBefore = token.type === "text" ? token.content : "";
    }
  }
}

function makeText(marker) {
  Object.assign(marker, { type: "text", content: marker.markup, nesting: 0 });
}

/** Make <br> a line break in a table, where Markdown has no other way to write one. */
function breakCells({ tokens, Token }) {
  const newLine = (content) => [new Token("hardbreak", "br", 0), Object.assign(new Token("text", "", 0), { content })];
  const split = (text) => text.split(LINE_BREAK).flatMap(newLine).slice(1);
  for (const [index, opening] of tokens.entries()) {
    if (!["th_open", "td_open"].includes(opening.type)) continue;
    const cell = tokens[index + 1];
    cell.children = cell.children.flatMap((token) => (token.type === "text" ? split(token.content) : token));
  }
}

function imageAsLink(tokens, index) {
  const url = tokens[index].attrGet("src");
  return `<a href="${escapeHtml(url)}">Image: ${escapeHtml(tokens[index].content || url)}</a>`;
}

/** A browser would show "3. 2. 1." as "3. 4. 5.". */
function numberedItem(tokens, index) {
  const number = tokens[index].info;
  return number ? `<li value="${number}">` : "<li>";
}

/** The parser would align it with an inline style, which the policy forbids. */
function alignedCell(tokens, index) {
  const side = tokens[index].attrGet("style")?.replace("text-align:", "");
  return side ? `<${tokens[index].tag} align="${side}">` : `<${tokens[index].tag}>`;
}
