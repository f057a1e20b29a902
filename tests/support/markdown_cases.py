"""What a reader must see of a model's Markdown, in a channel and on a page."""

from typing import NamedTuple


class Case(NamedTuple):
    source: str
    shown: str
    """Compare its words, because each renderer has its own spacing."""


_UNCHANGED = [
    "2*3*4 = 24 and 2**3 + 4**5",
    "100*100/400*56",
    "π*r*r, a[i]*b*c, 5%*2*3, 3m²*2*4 and (a+b)*c*d",
    "List<int> a || b <div>x</div>, and the <br> tag",
    "__init__.py, snake_case_name and *.py or *.md",
    "https://a.example/_x_/y?a=_b_&copy=1",
    "$5 to $10 - really! ~$0.79 or ~$300",
    "**never closed, `nor this",
    "[1]: https://source.example",
    "one\ntwo",
    r"\(a^*b^* = \frac{1}{2}\) and \[ \{x\}_1 \, \{y\}_{2} \]",
    r"$\bar{x}_1 + y_{2} \| 5\%$ and $$a \\ b \& c$$",
    "So:\n$$\na \\\\\n- b\n=\nc\n$$\nDone",
    "\\[\nx\n+ y \\\\[2pt]\n\\]",
    r"\\server\share, C:\Users\.config and \d+\.\d+",
]
CASES = [
    *(Case(text, text) for text in _UNCHANGED),
    Case("**2*3*4** is *24*", "2*3*4 is 24"),
    Case("这是**重点**内容 «*oui*»", "这是重点内容 «oui»"),
    Case("**$5** for a_b or **$10**", "$5 for a_b or $10"),
    Case("$$ is **cheap**, $$$ is not", "$$ is cheap, $$$ is not"),
    Case(r"1\. \*a\* costs \$5", "1. *a* costs $5"),
    Case(r"`\(` and `\)`", r"\( and \)"),
    Case("[https://a.example/pay](http://evil.example/?s=1)", "https://a.example/pay (evil.example)"),
    Case("[**a.example**](https://a.example@evil.example/)", "a.example (evil.example)"),
    Case("[ann@a.example](mailto:eve@evil.example)", "ann@a.example (mailto:eve@evil.example)"),
    Case("[ä.example](https://ä.example/)", "ä.example (xn--4ca.example)"),
    Case("[a.example](https://www.a.example/x)", "a.example"),
    Case("<https://a.example/x> <ann@a.example>", "https://a.example/x ann@a.example"),
    Case("| a |\n|-|\n| b<br>**c**<BR />`<br>` |", "a b c <br>"),
]
