"""Replace the generated block of a page that is otherwise written by hand."""


class MissingBlock(Exception):
    """A page lacks the comments that enclose a generated block."""


def replace_block(page: str, body: str, *, name: str, source: str) -> str:
    """Return the text of a page, with `body` between the two comments of a block.

    Args:
        name: What the block shows, such as "the services".
        source: Where a reader should change it.

    Raises:
        MissingBlock: The page lacks one of the comments.
    """
    start = f"<!-- tools/generate writes {name} from {source}. -->\n"
    end = f"<!-- End of {name}. -->\n"
    before, _, rest = page.partition(start)
    _, found_end, after = rest.partition(end)
    if not found_end:
        title = page.partition("\n")[0].lstrip("# ")
        raise MissingBlock(f'the page "{title}" has no place for {name}; add:\n{start}{end}')
    # Without the empty lines, some renderers would join a table and the comments.
    return f"{before}{start}\n{body}\n\n{end}{after}"
