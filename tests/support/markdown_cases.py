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
_LITERAL = [
    r"C:\data\*.txt and D:\logs\*.log",
    r"C:\_temp, C:\#1\$Recycle.Bin\~old\[a]\!b\-c\&d and C:\v1\.git",
    r"C:\Users\<name>\__init__.py and D:\学习\_temp",
    r"C:\My Files\_old and C:\Program Files (x86)\*",
    r"\\server\_share\*, \\?\C:\_a and \\.\pipe\_b",
    r".\_build, ..\*, ~\_a, %TEMP%\* and $env:TEMP\*",
    r"src\*.js, src\app\_b and C:\src\**\*.cs",
    r"C:\a\**, D:\b\**",
    r"^\d+_\w+_\d+$ and \d+\*\d+",
    r"192\.168\.1\.1, \+?[0-9]+, [a\-z], ^\*+ and grep 'a\|b'",
    r"^.*foo.*$ and (.*)-(.*)",
    "del *.* or *.py,*.md",
    "C:\\data\\\nC:\\\ndocker run \\\n--rm",
    r"$a\_b \* c$ and \(\|x\| \# y\)",
]
PARAGRAPHS = [
    *(Case(text, text) for text in _LITERAL),
    Case(r"**C:\data\*.txt**, *C:\_temp* and **C:\data\**.", r"C:\data\*.txt, C:\_temp and C:\data\."),
    Case(r"打开**C:\_temp**文件夹", r"打开C:\_temp文件夹"),
    Case(r"[C:\_temp](https://a.example)", r"C:\_temp (a.example)"),
    Case(
        r"snake\_case, 5\*3, test\_\*.py, \`a\`, \<b\>, C\# and a \| b",
        "snake_case, 5*3, test_*.py, `a`, <b>, C# and a | b",
    ),
    Case(r"C:\data is \*not bold\* and costs \$5", r"C:\data is *not bold* and costs $5"),
    Case(r"In C:\data, my\_file", r"In C:\data, my_file"),
    Case(r"`C:\data` or $\alpha$ has my\_file", r"C:\data or $\alpha$ has my_file"),
    Case("\\# a\n\\- b\n\\+ c\n1\\. d\n**2\\.** e\n\\-\\-\\-", "# a\n- b\n+ c\n1. d\n2. e\n---"),
    Case("one\\\ntwo *...and so on.*", "one\ntwo ...and so on."),
]
"""Paths, patterns and escapes. Each is one paragraph, and `shown` has its exact spacing."""
CASES = [
    *PARAGRAPHS,
    Case("| a |\n|-|\n| `ls | wc` |\n| $|x|$ | surplus |", "a ls | wc $|x|$ | surplus"),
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
