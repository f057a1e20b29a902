"""Name the site of a URL, and find the sites that a text names. Pure.

A *site* is a host name in ASCII, without a leading "www.". A subdomain is another site, because many domains give
their subdomains to strangers. A look-alike in another alphabet is another site too, and is shown as "xn--...".
"""

from __future__ import annotations

import re

from coordinator.apps.common.normalization import split_url
from worker_agent.common.conversation.quoting import typed_text

TEXT_CHARS_MAX = 200_000
NAMES_MAX = 1_000
INTERNATIONAL_NAMES_MAX = 20
"""How much of a text `named_sites` reads. Python takes milliseconds to encode a long name that is not ASCII."""
_LABEL_CHARS_MAX = 63

_HOST = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)*|[0-9a-f:]+")
_LETTER = r"[0-9_a-z\u00c0-\u052f-]"
"""Latin, Greek or Cyrillic. Chinese and Japanese put no space between a host name and the next word."""
_MENTION = re.compile(
    rf"""
    (?<!{_LETTER})
    (?P<address> (https?://)? {_LETTER}++ (\.{_LETTER}++)*+ )
    (?P<mail_domain> @[\w.-]+ )?
    (?P<rest> (:\d+)? [/?\#]\S* )?
    """,
    re.IGNORECASE | re.VERBOSE,
)
_WEB_ENDINGS = (
    "com|org|net|edu|gov|info|io|eu|uk|de|fr|nl|ch|at|dk|fi|se|no|es|it|ie|cz|ca|au|nz|jp|kr|cn|br|mx"
    "|example|test|localhost|internal"
)
"""Many endings of files are domains too, such as "md" and "zip". An ending that is missing here costs a question."""
_WEB_ADDRESS = re.compile(rf"(https?://|www\.).+|.+\.({_WEB_ENDINGS})|\d+(\.\d+){{3}}", re.IGNORECASE)


def site_of(url: str) -> str:
    """Return the site of an http: or https: URL, or "" for anything else."""
    try:
        # A browser reads a backslash as a slash, so it would find another host in "https://a.com\@b.com".
        parsed = split_url(url.strip().replace("\\", "/"))
        name = parsed.hostname or ""
        if max(map(len, name.split("."))) > _LABEL_CHARS_MAX:  # The codec would refuse it after quadratic work.
            return ""
        host = name.encode("idna").decode().removesuffix(".")
    except ValueError:
        return ""
    if parsed.scheme not in ("http", "https") or not _HOST.fullmatch(host):
        return ""
    return host.removeprefix("www.")


def origin_of(url: str) -> str:
    """Return the origin of a URL that the browser has reported, or "" if it has no site."""
    if not site_of(url):
        return ""
    parsed = split_url(url)
    return f"{parsed.scheme}://{parsed.netloc.rpartition('@')[2]}"


def with_scheme(address: str) -> str:
    """Return a URL for what a person would type into an address bar, such as "example.com/a"."""
    has_scheme = re.match(r"[a-z][a-z0-9+.-]*:(?!\d+(/|$))", address, re.IGNORECASE)
    return address if has_scheme else f"https://{address}"


def named_sites(text: str) -> set[str]:
    """Return the sites of the URLs and host names in a message.

    A mail address names none, and neither does a URL's path or query, or what the user has quoted or forwarded.
    A name without a scheme or "www." could be a file's, so it counts only with one of `_WEB_ENDINGS`.
    """
    if len(text) > TEXT_CHARS_MAX:
        # Cut between words, because the start of a name could be another site.
        end = max(text.rfind(blank, 0, TEXT_CHARS_MAX) for blank in " \n")
        text = text[: end + 1]
    own_lines = [line for line in typed_text(text).splitlines() if not line.lstrip().startswith(">")]
    mentions = _MENTION.finditer("\n".join(own_lines))
    words = [each["address"] for each in mentions if not each["mail_domain"]]
    names = [word for word in dict.fromkeys(words) if _WEB_ADDRESS.fullmatch(word)]
    plain = [name for name in names if name.isascii()][:NAMES_MAX]
    international = [name for name in names if not name.isascii()][:INTERNATIONAL_NAMES_MAX]
    return {site_of(with_scheme(name)) for name in plain + international} - {""}


def are_related(site: str, other: str) -> bool:
    """Return whether two sites are equal or one is a subdomain of the other, so that they can share cookies."""
    return site == other or site.endswith(f".{other}") or other.endswith(f".{site}")
