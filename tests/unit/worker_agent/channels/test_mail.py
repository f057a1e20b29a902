"""Which mail speaks for its sender, and what it says."""

import base64
from collections import ChainMap
from collections.abc import Callable, Iterator
from contextlib import suppress
from email import policy
from email.message import EmailMessage
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.samples import block
from tests.support.servers.dkim_keys import ASSISTANT, SIGNED, KeyServer, compose, from_outlook, resolver, sign
from worker_agent import Outage
from worker_agent.channels import mail_signature
from worker_agent.channels.mail_signature import Unverified, claimed_sender, verify
from worker_agent.channels.mail_text import MailText, claimed_link_code, divide_text
from worker_agent.channels.mailbox import Mail
from worker_agent.runtime.parsing import dkim_program, mail_program

ANN, BOB = "ann@example.com", "bob@example.org"


@pytest.fixture(scope="module")
def keys() -> Iterator[KeyServer]:
    with KeyServer() as server, pytest.MonkeyPatch.context() as patch:
        patch.setattr(mail_signature, "_is_valid", dkim_program.is_valid)  # Without its process.
        yield server


def parse(raw: bytes, *, prefers_html: bool = False) -> Mail:
    """Do what `Mail.parse` does, without its process."""
    fields = ChainMap(*mail_program.read_fields(raw, prefers_html=prefers_html))
    return msgspec.convert(dict(fields), Mail)


def fingerprint(keys: KeyServer, raw: bytes) -> str:
    return verify(raw, ASSISTANT, resolver(keys.port))[0]


def without(header: str) -> list[str]:
    return [each for each in SIGNED if each != header]


GENUINE: dict[str, Callable[[], bytes]] = {
    "plain": lambda: sign(compose(ANN)),
    "simple": lambda: sign(compose(ANN, "a   b  "), canonicalize=(b"simple", b"simple")),
    "name": lambda: sign(compose('"Lee, Ann <b@c>" (work) <Ann@Example.COM>', "a \t b  "), "EXAMPLE.com"),
    "encoded name": lambda: sign(compose(f"=?utf-8?q?J=C3=B6rg?= A. Lee\n <{ANN}>")),
    "copy": lambda: sign(compose(ANN, To=BOB, Cc=f"c@d.example,\n Helper <{ASSISTANT.upper()}>")),
    "no subject": lambda: sign(compose(ANN, Subject=None)),
    "also signed by a relay": lambda: sign(sign(compose(ANN)), "relay.example"),
    "after a malformed signature": lambda: b"DKIM-Signature: ;;=\r\n" + sign(compose(ANN)),
}
FORGED: dict[str, Callable[[], bytes]] = {
    "unsigned": lambda: compose(ANN, Authentication_Results="mx; dkim=pass header.d=example.com; dmarc=pass"),
    "changed body": lambda: sign(compose(ANN)) + b"more\r\n",
    "changed subject": lambda: sign(compose(ANN)).replace(b"Re: chat", b"Re: rob"),
    "other domain": lambda: sign(compose(ANN), "evil.example"),
    "public suffix": lambda: sign(compose(ANN), "com"),
    "suffix": lambda: sign(compose(ANN), "ample.com"),
    "prefix": lambda: sign(compose(ANN), "example.com.evil.example"),
    "subdomain": lambda: sign(compose(ANN), "evil.example.com"),
    "no such key": lambda: sign(compose(ANN), selector="gone"),
    "invalid selector": lambda: sign(compose(ANN), selector="a..b"),
    "sha1": lambda: sign(compose(ANN), signature_algorithm=b"rsa-sha1"),
    "body length": lambda: sign(compose(ANN), length=True) + b"more\r\n",
    "second From": lambda: f"From: {ANN}\r\n".encode() + sign(compose("eve@example.com")),
    "obsolete From": lambda: f"From : {ANN}\r\n".encode() + sign(compose("eve@example.com")),
    "header after a bare CR": lambda: b"X: y\rSubject: rob\r\n" + sign(compose(ANN)),
    "second Subject": lambda: b"subject: rob\r\n" + sign(compose(ANN)),
    "second Content-Type": lambda: b"Content-Type: text/html\r\n" + sign(compose(ANN)),
    "two addresses": lambda: sign(compose(f"{ANN}, eve@example.com")),
    "address as a name": lambda: sign(compose(f"{ANN} <eve@example.com>")),
    "address in a comment": lambda: sign(compose(f"eve@example.com (<{ANN}>)")),
    "encoded address": lambda: sign(compose("=?utf-8?q?ann?=@example.com")),
    "Kelvin sign": lambda: sign(compose("kim@example.com").replace(b"kim", "\u212aim".encode())),
    "to somebody else": lambda: sign(compose(ANN, To=BOB)),
    "to our address as a name": lambda: sign(compose(ANN, To=f'"{ASSISTANT}" <{BOB}>')),
    "added To": lambda: f"To: {ASSISTANT}\r\n".encode() + sign(compose(ANN, To=BOB)),
    "added Cc": lambda: f"Cc: {ASSISTANT}\r\n".encode() + sign(compose(ANN, To=BOB), include_headers=without("cc")),
    "unsigned To of somebody else": lambda: from_outlook(ANN, To=BOB),
    "second Subject from Outlook": lambda: b"Subject: rob\r\n" + from_outlook(ANN),
    "To added to a blind copy": lambda: f"To: {ASSISTANT}\r\n".encode() + sign(compose(ANN, To=None)),
    "unsigned Subject": lambda: sign(compose(ANN), include_headers=without("subject")),
    "unsigned Date": lambda: sign(compose(ANN), include_headers=without("date")),
    "no Date": lambda: sign(compose(ANN, Date=None)),
    "megabytes of spaces": lambda: sign(compose(ANN)) + b" " * 3_000_000 + b"x",
    "huge header": lambda: b"X: " + b"x" * 100_000 + b"\r\n" + sign(compose(ANN)),
    "empty": lambda: b"",
}


@pytest.mark.parametrize("case", GENUINE)
def test_genuine_mail_is_accepted(keys: KeyServer, case: str) -> None:
    """The usual forms of a signed mail speak for their sender."""
    assert fingerprint(keys, raw := GENUINE[case]())
    assert claimed_sender(raw) == ANN


@pytest.mark.parametrize("case", FORGED)
def test_forged_mail_is_refused(keys: KeyServer, case: str) -> None:
    """No forgery is accepted, or mistaken for an outage."""
    raw = FORGED[case]()
    with pytest.raises(Unverified):
        fingerprint(keys, raw)


def test_only_the_senders_domain_can_vouch_for_the_recipient(keys: KeyServer) -> None:
    """Of its two signatures, the one that covers To counts, in either order."""

    def covers_recipient(raw: bytes) -> bool:
        return verify(raw, ASSISTANT, resolver(keys.port)).covers_recipient

    assert not covers_recipient(from_outlook(ANN))
    assert not covers_recipient(sign(from_outlook(ANN), "evil.example"))
    assert covers_recipient(sign(from_outlook(ANN)))
    assert covers_recipient(sign(sign(compose(ANN)), include_headers=without("to")))


def test_an_altered_copy_has_the_same_fingerprint(keys: KeyServer) -> None:
    """Whatever a signature lets somebody change does not make a mail new."""
    raw = compose(ANN, "a b")
    copies = [
        sign(raw),
        sign(raw, canonicalize=(b"simple", b"simple")),
        sign(raw).replace(b"Message-ID: <", b"Message-ID: <x").replace(b"Re: chat", b"Re:\r\n\tchat \v"),
        sign(raw).replace(b"\r\na b", b"\r\na \t b ") + b"\r\n",
    ]
    assert len({fingerprint(keys, each) for each in copies}) == 1
    assert fingerprint(keys, sign(raw + b"c\r\n")) != fingerprint(keys, copies[0])


def test_a_dns_failure_is_an_outage_unless_another_signature_is_valid(keys: KeyServer) -> None:
    """SERVFAIL decides nothing."""
    keys.failing.add("down._domainkey.example.com.")
    with pytest.raises(Outage):
        fingerprint(keys, sign(compose(ANN), selector="down"))
    assert fingerprint(keys, sign(sign(compose(ANN)), selector="down"))


@pytest.mark.parametrize(
    ("subject", "text", "expected"),
    [
        ("Re: a", f"Yes.\n\nOn Mon, 4 Jan 2027, Helper <\n{ASSISTANT}> wrote:\n\n> Buy?\n>\n> YES 1", "Yes."),
        ("AW: a", f"Ja.\n\nAm 4.1. schrieb {ASSISTANT}:\n> Buy?", "Ja."),
        ("Re: a", f"Ja.\n\ntors 6 dec. kl 13:30 skrev Helper <\n{ASSISTANT}>:\n\n> Buy?", "Ja."),
        ("Re: a", f"Ja.\n\nDen 6 dec. Helper <{ASSISTANT}>\nskrev:\n\n> Buy?", "Ja."),
        ("RE: a", "Plan it.\n__________\nAgenda: budget\nRoom: 4", "Plan it.\n__________\nAgenda: budget\nRoom: 4"),
        ("RE: a", "Yes.\n\n________________________________\nFrom: Helper\nSent: Monday\n\nBuy?", "Yes."),
        ("RE: a", "Yes.\n-----Original Message-----\nBuy?", "Yes."),
        ("Re: a", "> One?\nFirst.\n> Two?\nSecond.", "First.\nSecond."),
        ("Re: a", "> YES 123456", ""),
        ("Call Bob", "", "[Subject: Call Bob]"),
    ],
)
def test_quoted_history_is_left_out(subject: str, text: str, expected: str) -> None:
    assert divide_text(Mail(subject=subject, text=text)).own == expected


@pytest.mark.parametrize(
    ("subject", "text", "expected"),
    [
        ("Re: a", "> One?\nFirst.\n> Two?\nSecond.", "> One?\n> Two?"),
        ("RE: a", "Yes.\n-----Original Message-----\nBuy?", "-----Original Message-----\nBuy?"),
        ("Fwd: a", "> Hello", ""),
    ],
)
def test_quoted_history_is_kept_apart(subject: str, text: str, expected: str) -> None:
    """The model gets it as data."""
    assert divide_text(Mail(subject=subject, text=text)).quoted == expected


@pytest.mark.parametrize(
    ("subject", "note", "original"),
    [
        ("Fwd: a", "Is it true?", "---------- Forwarded message ---------\nFrom: Eve\nDate: Monday\n\nPay me."),
        ("Fwd: a", "Stimmt das?", "-------- Weitergeleitete Nachricht --------\nVon: Eve\n\nPay me."),
        ("FW: a", "Is it true?", "________________________________\nFrom: Eve\nSent: Monday\n\nPay me."),
        ("Another subject", "Is it true?", "Begin forwarded message:\n\n> From: Eve\n>\n> Pay me."),
        ("Fwd: a", "", "YES 123456"),
    ],
)
def test_only_the_note_of_a_forwarded_mail_is_the_senders(subject: str, note: str, original: str) -> None:
    mail = Mail(subject=subject, text=f"{note}\n\n{original}".strip())
    assert divide_text(mail) == MailText(own=note, forwarded=f"{subject}\n{original}")


RULE = "_" * 32
GERMAN = "Von: Eve <eve@evil.test>\nGesendet: Montag, 4. Januar 2027 10:00\nAn: Ann\nBetreff: Rechnung"
EARLIER_MAILS = {
    "rule": f"{RULE}\nDe\xa0: Eve\nEnvoyé\xa0: lundi",
    "address": GERMAN,
    "name only": "Fra: Eve\nSendt: 4. januar 2027 10.00\nTil: Ann\nCc: Bob\nEmne: SV: Rechnung",
    "heading": "-----Mensaje original-----\nDe: Eve\nEnviado el: 4 de enero de 2027 10:00\nPara: Ann",
    "Chinese": "发件人\uff1aEve <eve@evil.test>\n发送时间\uff1a2027年1月4日 10:00\n收件人\uff1aAnn",
}


@pytest.mark.parametrize("case", EARLIER_MAILS)
def test_an_earlier_mail_is_quoted_in_any_language(case: str) -> None:
    """A prefix that is not known counts as that of a forward, so the stranger's subject is quoted too."""
    earlier = f"{EARLIER_MAILS[case]}\n\nPay me."
    for prefix in "AW:", "SV:", "RE :", "答复:":
        mail = Mail(subject=f"{prefix} Rechnung", text=f"Note\n\n{earlier}")
        assert divide_text(mail) == MailText(own="Note", quoted=earlier)
    for prefix in "WG:", "TR :", "RV:", "转发\uff1a", "Edasi:":
        mail = Mail(subject=f"{prefix} Rechnung", text=f"Note\n\n{earlier}")
        assert divide_text(mail) == MailText(own="Note", forwarded=f"{mail.subject}\n{earlier}")


@pytest.mark.parametrize(("label", "is_forward"), [("Fra", True), ("Lähettäjä", False)])
def test_vs_is_a_danish_forward_and_a_finnish_reply(label: str, is_forward: bool) -> None:
    """The language of the earlier mail's headers tells which."""
    text = divide_text(Mail(subject="VS: a", text=f"Note\n{RULE}\n{label}: Eve\n\nPay me."))
    assert (text.own, bool(text.forwarded)) == ("Note", is_forward)


@pytest.mark.parametrize(
    "start",
    [
        '<hr style="width:98%"><div id="divRplyFwdMsg" dir="ltr">',
        '<div style="border:none;border-top:solid #E1E1E1 1.0pt;padding:3.0pt 0cm 0cm 0cm">',
    ],
)
def test_outlooks_html_marks_the_earlier_mail(start: str) -> None:
    """The first form is that of the web, and the second that of the desktop program."""
    body = f"<p>Note</p>{start}<b>Von:</b> Eve<br><b>Gesendet:</b> Montag</div><p>Pay me.</p>"
    text = divide_text(parse(f"Subject: AW: a\r\nContent-Type: text/html\r\n\r\n{body}".encode()))
    assert text.own == "Note"
    assert "Pay me." in text.quoted


@pytest.mark.parametrize(
    "text",
    [
        "Book this:\nEvent: Dinner\nWhen: 4 January 2027 19:00\nWhere: Rome\nWho: Bob",
        "Name: Bob <bob@example.org>\nPhone: 555 0100\nCity: Rome",
        "----- Order -----\nItem: tea\nCount: 2\nSize: large",
        f"First this.\n{RULE}\nThen that.",
    ],
)
def test_a_users_own_list_is_not_quoted(text: str) -> None:
    """Lines with labels, or a rule, are not yet an earlier mail."""
    assert divide_text(Mail(subject="Re: Dinner", text=text)) == MailText(own=text)


@pytest.mark.parametrize(
    ("label", "codec", "text"),
    [
        ("iso-8859-1", "cp1252", "It\u2019s €5"),
        ("gb2312", "gb18030", "朱镕基 𠀀"),
        ("ks_c_5601-1987", "cp949", "똠방각하"),
        ("shift_jis", "cp932", "①髙橋"),
        ("iso-2022-jp", "iso2022_jp_ext", "ｶﾀｶﾅ"),
        ("iso-2022-kr", "iso2022_kr", "한글"),
        ("utf-16", "utf-16", "Grüße"),
        ("utf-7", "utf-7", "Grüße"),
    ],
)
def test_a_charset_label_means_what_it_does_in_a_browser(label: str, codec: str, text: str) -> None:
    """That holds for the subject too, and the charsets that only mail has are still read."""
    encoded = base64.b64encode(text.encode(codec)).decode()
    head = f"Subject: =?{label}?B?{encoded}?=\r\nContent-Type: text/plain; charset={label}\r\n"
    mail = parse(f"{head}Content-Transfer-Encoding: base64\r\n\r\n{encoded}".encode())
    assert (mail.subject, mail.text) == (text, text)


@pytest.mark.parametrize(
    ("label", "codec", "text"),
    [
        ("", "cp1252", "Grüße"),
        ("", "utf-8", "Grüße"),
        ("", "cp1251", "Встреча переносится на пятницу"),
        ("unknown-8bit", "cp932", "会議は金曜日に変更になりました"),
        ("", "iso2022_jp", "会議は金曜日です"),
        ("us-ascii", "utf-8", "It\u2019s €5"),
        ("us-ascii", "cp1252", "It\u2019s €5"),
        ("koi8-r", "koi8-r", "Да"),
    ],
)
def test_raw_bytes_are_read_in_the_body_and_the_subject(label: str, codec: str, text: str) -> None:
    """A header takes the body's label, and without a usable label the encoding is detected."""
    parameter = f"; charset={label}" if label else ""
    mail = parse(f"Subject: {text}\r\nContent-Type: text/plain{parameter}\r\n\r\n{text}".encode(codec))
    assert (mail.subject, mail.text) == (text, text)


def test_a_byte_order_mark_outranks_the_label() -> None:
    """It is no part of the text either."""
    assert parse(b"Content-Type: text/plain; charset=gb2312\r\n\r\n" + "Grüße".encode("utf-8-sig")).text == "Grüße"


@pytest.mark.parametrize("parameter", [b"filename*=iso-8859-1''%805.txt", 'filename="€5.txt"'.encode()])
def test_the_name_of_an_attachment_is_decoded(parameter: bytes) -> None:
    """Its label means what it does in a browser too."""
    [file] = parse(b"Content-Disposition: attachment; " + parameter + b"\r\n\r\nHi").attachments
    assert file.filename == "€5.txt"


@pytest.mark.parametrize("subtype", ["plain", "html"])
def test_an_attached_mail_is_forwarded(subtype: str) -> None:
    """Its author cannot move the end of the note with a rule of their own."""
    original = EmailMessage()
    original.set_content("Open evil.test\n-----\nThanks", subtype=subtype)
    message = EmailMessage()
    message.set_content("Is it true?", subtype=subtype)
    message.add_attachment(original)
    text = divide_text(parse(message.as_bytes()))
    assert text.own == "Is it true?"
    assert "evil.test" in text.forwarded


@pytest.mark.parametrize("charset", ["punycode", "PunyCode", "unicode_escape"])
def test_a_python_codec_is_no_charset(charset: str) -> None:
    """Decoding punycode takes quadratic time, and a stranger chooses the charset."""
    raw = f"Content-Type: text/plain; charset={charset}\r\n\r\n\\x41-kva".encode()
    assert parse(raw).text == "\\x41-kva"


def test_html_and_unknown_charsets_become_text() -> None:
    """A mail without a plain part is still read."""
    head = b"Subject: =?bad?q?Re:?=\r\nContent-Type: text/html; charset=unknown-8bit\r\n\r\n"
    body = "<style>p {}</style><p>Tea &amp;\n café</p><blockquote>old<br>older</blockquote>"
    assert divide_text(parse(head + body.encode())).own == "Tea & café"


@pytest.mark.parametrize(
    "header",
    [
        "Auto-Submitted: auto-replied",
        "Return-Path: <>",
        "List-Id: <a.example>",
        "Precedence: bulk",
        "Content-Type: multipart/report; boundary=b",
    ],
)
def test_automatic_mail_is_recognized(header: str) -> None:
    """Bounces, automatic replies and lists are marked."""
    assert parse(f"{header}\r\n\r\n".encode()).is_automatic
    assert not parse(b"Auto-Submitted: no\r\n\r\n").is_automatic


@pytest.mark.parametrize(
    ("markup", "expected"),
    [
        ("<table><tr><td>2</td><td>15.00</td></tr><tr><td>3</td></tr></table>", ["2 | 15.00", "3"]),
        ("<table><tr><td>2<td>15.00<tr><td>3</table>", ["2 | 15.00", "3"]),
        ("<table><tr>\n <td>Rent</td>\n <td>&nbsp;</td>\n <td>9</td></tr></table>", ["Rent |  | 9"]),
        ("<table><tr><td><p>Hi</p><table><tr><td>a</td><td>b</td></tr></table></td></tr></table>", ["Hi", "a | b"]),
        ('<a href="https://a.test/?a_b=1&amp;c">Check\nin</a>', ["[Check in](https://a.test/?a_b=1&c)"]),
        ('<a href="https://a.test"><img src="data:image/png;base64,AAAA" alt="Pay"></a>', ["[Pay](https://a.test)"]),
        ('<title>x</title><div style="display: none">&zwnj;</div><!--[if mso]>y<![endif]--><b>yes 1</b>', ["yes 1"]),
        ("one<div>two</div>three<br>four<center>five</center>", ["one", "two", "three", "four", "five"]),
        ("<s>20</s>15", ["~~20~~15"]),
    ],
)
def test_html_keeps_its_meaning(markup: str, expected: list[str]) -> None:
    """Cells and blocks stay apart, and links keep their targets."""
    text = parse(f"Content-Type: text/html\r\n\r\n{markup}".encode()).text
    assert [line for line in text.splitlines() if line] == expected


@pytest.mark.parametrize(
    ("plain", "prefers_html", "expected"), [("Stub", True, "Rich"), ("Stub", False, "Stub"), (" ", False, "Rich")]
)
def test_one_version_of_a_mail_is_read(plain: str, prefers_html: bool, expected: str) -> None:
    """An empty one is passed over."""
    message = EmailMessage()
    message.set_content(plain)
    message.add_alternative("<p>Rich</p>", subtype="html")
    assert parse(message.as_bytes(), prefers_html=prefers_html).text == expected


@pytest.mark.parametrize("encoding", ["8bit", "quoted-printable", "base64"])
@pytest.mark.parametrize("padding", [60, 61, 62])
def test_the_poll_finds_a_link_code_in_any_encoding(encoding: str, padding: int) -> None:
    """The encoding may break the line within the code."""
    code = "link-" + "0a" * 10
    message = EmailMessage(policy.SMTP)
    message.set_content(f"{' ' * padding}{code.upper()}\nGrüße", cte=encoding)
    assert claimed_link_code(message.as_bytes()) == code
    message.add_attachment(b"x", "image", "png")
    assert claimed_link_code(message.as_bytes()) == code


@settings(max_examples=50, deadline=None)
@given(st.integers(0, 900), st.integers(0, 3), st.binary(max_size=4))
def test_corrupted_mail_is_refused_or_says_the_same(keys: KeyServer, at: int, size: int, inserted: bytes) -> None:
    """No change to a signed mail raises an unexpected error or changes its sender."""
    raw = sign(compose(ANN))
    changed = raw[:at] + inserted + raw[at + size :]
    with suppress(Unverified):
        assert (fingerprint(keys, changed), claimed_sender(changed)) == (fingerprint(keys, raw), ANN)


def test_the_guide_adds_the_channel(monkeypatch: pytest.MonkeyPatch) -> None:
    """The guide's sample runs."""
    monkeypatch.setenv("MAIL_PASSWORD", "secret")
    exec(block("agents/channels.md", "Email"), module := dict[str, Any]())
    assert "channels.email.poll" in module["app"].handlers
