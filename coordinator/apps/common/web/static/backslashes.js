// A rule for markdown-it that keeps paths and regular expressions as they were written.
//
// "\*" is an escape in "5\*3", and two characters in "C:\data\*.txt". The word around it decides. A writer who has
// left one backslash of a word unescaped has escaped none, so such a word is literal.
// The channels have the same rule in worker_agent/channels/formatting/backslashes.py.

/** Longer fences are not recognized, which keeps the time linear. */
export const CODE_SPAN = /(?<![`\\])(`{1,3})(?!`).*?(?<!`)\1(?!`)/g;

const PATH_START = anyOf([
  /(?<![A-Za-z0-9])[A-Za-z]:\\/, // C:\
  /^[("'*]*(?:\.\.?|~|\\)\\/, // .\ ..\ ~\ \\server
  /(?:%\w+%|\$env:\w+)\\/, // %TEMP%\ $env:TEMP\
]);
/** The rest of a folder's name that has a space, as in "C:\My Files\_old". */
const PATH_CONTINUATION = /^[^\\]*[\p{L}\p{N})]\\/u;
const CLAUSE_END = /[\n.,;:!?]$/;
const UNESCAPED_BACKSLASH = anyOf([
  /\\[^*_`~$[\]<>&!#.)+|-]/, // What follows is no markup, so nobody means to escape it.
  /(?<![0-9])\\[.)]|\\[.)][^*_]/, // These are markup only at the end of a list's number.
  /[^+|-]\\[+|-]|\\[+-][?*]/, // These start a list or a table, but not inside a word or before a quantifier.
  /[A-Za-z0-9]\\\*\.(?:\w|\*$)/, // src\*.js
  /^\^/, // An anchored regular expression.
  /^\\$/, // A command that continues on the next line.
]);
/** The parts of a literal word that the parser would otherwise drop. */
const MARKUP = anyOf(
  [
    /\\\*\*(?=[\\/]|\.\w)/, // src\**\*.js
    /\\(?=\*\*|$)/, // The stars may end bold text, as in **C:\data\**.
    /\\_+/, // src\__init__.py
    /\\[!-/:-@[-`{-~]/, // Before any ASCII punctuation.
    /(?<=[^("'[*_])[*_](?![*_]|[.,;:!?)"'\]]*$)/, // Emphasis can surround the word, but not start or end in it.
  ],
  "g",
);

const literalsByState = new WeakMap();

/** Take a backslash or a marker in a literal word as text. */
export function literalMarkup(state, isSilent) {
  if (!literalsByState.has(state)) literalsByState.set(state, findLiterals(state.src));
  const text = literalsByState.get(state).get(state.pos);
  if (!text || state.pos + text.length > state.posMax) return false;
  // As plain text, the file's name that follows could become a link.
  if (!isSilent) state.push("text_special", "", 0).content = text;
  state.pos += text.length;
  return true;
}

/** Return the markup in the literal words of a block, by its offset. */
function findLiterals(source) {
  const literals = new Map();
  if (!source.includes("\\")) return literals;
  const prose = source.replace(CODE_SPAN, (code) => " ".repeat(code.length));
  for (const word of literalWords(prose)) {
    for (const markup of word[0].matchAll(MARKUP)) literals.set(word.index + markup.index, markup[0]);
  }
  return literals;
}

function* literalWords(prose) {
  let isInPath = false;
  for (const match of prose.matchAll(/\S+|\n/g)) {
    const word = match[0];
    if (word.includes("\\")) {
      isInPath = PATH_START.test(word) || (isInPath && PATH_CONTINUATION.test(word));
      if (isInPath || UNESCAPED_BACKSLASH.test(word)) yield match;
    }
    if (CLAUSE_END.test(word)) isInPath = false;
  }
}

export function anyOf(patterns, flags = "") {
  return new RegExp(patterns.map((each) => each.source).join("|"), flags);
}
