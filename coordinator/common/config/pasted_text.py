"""Name what text from a web page or a chat brings along. A parser reports only that it expected something else."""


def pasted_text_advice(*lines: str) -> str:
    """Return the cause and the remedy for the lines at a syntax error, or "" if they have no such leftover."""
    if any(line.startswith("```") for line in lines):
        return "there is a Markdown fence; remove it"
    if any("\N{NO-BREAK SPACE}" in line for line in lines):
        return "there is a no-break space (U+00A0); replace it with a space"
    return ""
