"""A small web site for a browsing agent. It answers for every name under .localhost."""

from __future__ import annotations

import asyncio
import contextlib
import html
from collections.abc import AsyncIterator
from typing import NamedTuple

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.support.pdf import pdf_with_text

SESSION = "session-4f9c1e77"
TOKEN = "token-b81d02aa"

_PAGES = {
    "/login": """<form method=post action=/session><label>Name <input name=name></label>
        <label>Password <input name=password type=password></label><button>Sign in</button></form>""",
    "/token": f"<script>localStorage.token = '{TOKEN}'; location = '/account'</script>",
    "/order": """<form method=post action=/address><label>Item <input name=item></label>
        <label>Size <select name=size><option>Small<option>Large</select></label><button>Next</button></form>""",
    "/wizard": """<form method=post action=/buy><p id=one>
        <label>Item <input name=item onkeyup="next.disabled = false"></label>
        <button id=next disabled type=button onclick="one.hidden = true; two.hidden = false">Next</button>
        <p id=two hidden><label>Street <input name=street></label><button>Buy</button></form>""",
    "/links": """<a href="//other.localhost:PORT/page">Away</a> <a href=/page target=_blank>New tab</a>
        <a href="//popup.localhost:PORT/page" target=_blank>Foreign tab</a>
        <button onclick="location = '//script.localhost:PORT/page'">Script</button>
        <button onclick="window.open('/closing')">Window</button>
        <form method=post action="//pay.localhost:PORT/buy"><label>Card <input name=card></label>
        <button>Pay</button></form>""",
    "/leaving": """<a href="/leave?to=//clicked.localhost:PORT/page">Here</a>
        <a href="/leave?to=//popup.localhost:PORT/page" target=_blank>There</a>""",
    "/closing": """<button onclick="opener.document.title = 'Signed in'; window.close()">Close</button>""",
    "/frame": "<iframe src='//widget.localhost:PORT/order'></iframe>",
    "/dialog": """<button onclick="confirm('Really?') && fetch('/buy', {method: 'POST', body: 'sure'})">Erase</button>
        <button disabled>Locked</button>""",
    "/slow": "<form method=post action=/held><button>Buy</button></form>",
    "/clock": """<form method=post action=/buy>
        <span id=left style="display: inline-block; width: 20em"></span><button>Buy</button></form>
        <script>setInterval(() => left.textContent = performance.now(), 20)</script>""",
    "/long": "".join(f"<p>Paragraph {number} of a long article.</p>" for number in range(1000)),
    "/papers": "<a href=/terms.pdf>Terms</a> <a href=/stored.pdf target=_blank>Stored</a>",
    "/page": "<h1>A page</h1>",
}


class Visit(NamedTuple):
    """A request."""

    host: str
    method: str
    path: str
    """With the query."""
    body: str


class WebShop:
    """The site, and its record of what it was sent."""

    def __init__(self) -> None:
        self.port = 0
        self.visits: list[Visit] = []
        self.items = ["Apples", "Pears"]
        """The rows of /list."""
        self.release = asyncio.Event()
        """Lets /held answer."""

    def url(self, path: str, host: str = "shop") -> str:
        """Return the URL of a path at HOST.localhost."""
        return f"http://{host}.localhost:{self.port}{path}"

    @property
    def posts(self) -> list[tuple[str, str]]:
        """The path and body of each POST."""
        return [(each.path, each.body) for each in self.visits if each.method == "POST"]

    async def serve(self, request: web.BaseRequest) -> web.Response:
        """Answer a request."""
        body = await request.text()
        self.visits.append(Visit(request.url.host or "", request.method, request.path_qs, body))
        match request.path:
            case "/redirect":
                return web.Response(status=302, headers={"Location": request.query["to"]})
            case "/leave":
                script = f"<script>location.replace({request.query['to']!r})</script>"
                return web.Response(text=request.query.get("text", "") + script, content_type="text/html")
            case "/nothing":
                return web.Response(status=204)
            case "/session":
                response = web.Response(status=303, headers={"Location": "/token"})
                response.set_cookie("session", SESSION, httponly=True)
                return response
            case "/logout":
                response = self._page("<script>localStorage.clear()</script>Bye")
                response.del_cookie("session")
                return response
            case "/account":
                has_cookie = request.cookies.get("session") == SESSION
                script = "document.write(localStorage.token ? 'Has token' : 'No token')"
                return self._page(f"<p>{'Has' if has_cookie else 'No'} cookie<p><script>{script}</script>")
            case "/address" if request.method == "POST":
                return self._page(f"""<form method=post action=/buy><label>Street <input name=street></label>
                    <input type=hidden name=order value="{html.escape(body)}"><button>Buy</button></form>""")
            case "/list":
                button = "<button onclick=\"fetch('/delete', {{method: 'POST', body: '{0}'}})\">Delete</button>"
                return self._page("".join(f"<div><b>{each}</b> {button.format(each)}</div>" for each in self.items))
            case "/held":
                await self.release.wait()
                return self._page("Thank you")
            case "/buy" | "/delete" if request.method == "POST":
                return self._page("Thank you")
            case "/terms.pdf":
                return web.Response(body=pdf_with_text("Rent is <b>due</b>"), content_type="application/pdf")
            case "/stored.pdf":
                return web.Response(body=pdf_with_text("Stored"), headers={"Content-Disposition": "attachment"})
            case "/huge.pdf":
                return web.Response(body=b"%PDF-1.4" + bytes(21 << 20), content_type="application/pdf")
            case "/archive":
                return web.Response(body=b"data", content_type="application/zip")
            case "/file":
                return web.Response(body=b"data", headers={"Content-Disposition": "attachment"})
            case path if path in _PAGES:
                return self._page(_PAGES[path])
        return web.Response(status=404, text="Not found")

    def _page(self, body: str) -> web.Response:
        text = f"<title>Shop</title><body>{body}".replace("PORT", str(self.port))
        return web.Response(text=text, content_type="text/html")


@contextlib.asynccontextmanager
async def web_shop() -> AsyncIterator[WebShop]:
    """Run the site on the current event loop."""
    shop = WebShop()
    async with RawTestServer(shop.serve) as server:
        shop.port = server.port or 0
        try:
            yield shop
        finally:
            shop.release.set()
