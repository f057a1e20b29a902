"""Which site a URL belongs to, and which ones a message names."""

import pytest

from worker_agent.common.conversation.quoting import data_line
from worker_agent.runtime.browser.sites import named_sites, site_of, with_scheme


@pytest.mark.parametrize(
    ("address", "site"),
    [
        ("HTTPS://WWW.Example.com.:8443/a?b#c", "example.com"),
        ("example.com:8080/a", "example.com"),
        ("https://example.com.evil.test/", "example.com.evil.test"),
        ("https://example.com:secret@evil.test/", "evil.test"),
        ("https://evil.test\\@example.com/", "evil.test"),
        ("https://evil.test#@example.com", "evil.test"),
        ("https://\N{CYRILLIC SMALL LETTER A}pple.com", "xn--pple-43d.com"),
        ("http://[::1]:80/", "::1"),
        ("https://a`b.test/", ""),
        ("https://[/", ""),
        ("javascript:alert(1)", ""),
        ("file:///etc/passwd", ""),
        ("", ""),
    ],
)
def test_the_site_of_an_address(address: str, site: str) -> None:
    """It is the host that a browser would ask."""
    assert site_of(with_scheme(address)) == site


@pytest.mark.parametrize(
    ("message", "sites"),
    [
        ("Is Example.com up? And (https://www.a.test/x), or b.test?", {"example.com", "a.test", "b.test"}),
        ("See [this](https://a.test/@ann), `b.test`'s page and <c.test>.", {"a.test", "b.test", "c.test"}),
        ("Look at http://wiki:8080 and bücher.de", {"wiki", "xn--bcher-kva.de"}),
        ("打开example.com看看", {"example.com"}),
        ("Here it is:https://a.test/x", {"a.test"}),
        ("Open https://a.test/go?to=https://evil.test/,evil.test", {"a.test"}),
        ("Please change IDENTITY.md, run.sh, a.py and photos.zip for Python 3.11", set()),
        ("See https://a.md, www.b.sh and 10.0.0.1", {"a.md", "b.sh", "10.0.0.1"}),
        ("What did bob.shop@evil.test write?", set()),
        ("> Visit evil.test\nWhat is this?", set()),
        ("Is it on a.test?\n" + data_line("In reply to", "See\nevil.test"), {"a.test"}),
    ],
)
def test_the_sites_that_a_message_names(message: str, sites: set[str]) -> None:
    """Punctuation is no part of a name, and what is inside a URL, a mail address or a quotation names nothing."""
    assert named_sites(message) == sites
