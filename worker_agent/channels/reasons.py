"""Why a mail is refused, and what the operator can do. The texts are fixed, so none can quote a mail."""

from __future__ import annotations

from dataclasses import dataclass

from worker_agent.channels.model import crosses_releases


@crosses_releases
@dataclass(frozen=True)
class Reason:
    """One cause of a refusal."""

    text: str
    remedy: str


MALFORMED = Reason(
    "its headers are malformed or ambiguous",
    "the sender needs a mail program that writes one From with one ASCII address, and repeats no header",
)
NOT_LINKED = Reason(
    "its sender is not linked",
    "run `clusterctl channels link USER email`, and have the code sent as the first line of a mail",
)
BAD_LINK_CODE = Reason(
    "its link code is wrong, used or over ten minutes old", "run `clusterctl channels link USER email` for a new one"
)
GONE = Reason("it was removed from the inbox before it was read", "let no person or filter move the assistant's mail")
TOO_LARGE = Reason("it is larger than 40 MB", "have it sent again with smaller attachments")
UNSIGNED = Reason("it has no DKIM signature", "unless it is forged, have DKIM turned on for the sender's domain")
OTHER_DOMAIN = Reason(
    "it is signed only by another domain than its sender's, such as onmicrosoft.com or gappssmtp.com",
    "unless it is forged, have DKIM turned on for the sender's own domain",
)
WEAK_SIGNATURE = Reason(
    "its DKIM signature does not cover its whole body, From, Date and Subject with rsa-sha256",
    "have the sender's provider sign all of these, without the tag l=",
)
INVALID_SIGNATURE = Reason(
    "its DKIM signature does not verify",
    "unless it is forged, check the domain's DKIM key in DNS, and that no relay or filter changes the mail",
)
DNS_FAILING = Reason(
    "its DKIM key could not be looked up for a day", "check DNS on the workers, and the sender's domain"
)
OTHER_RECIPIENT = Reason(
    "neither To nor Cc shows that it was written to the assistant",
    "have it sent to the assistant's own address in To, not to an alias or as Bcc",
)
AUTOMATIC = Reason("it is an automatic reply, a bounce or list mail", "none: an answer could start a loop")
TOO_OLD = Reason("it is over a week old", "have it written again, and check the sender's clock")
REPEATED = Reason("it repeats an earlier mail", "none: only the first copy counts")
NO_TOKEN = Reason(
    "its signature does not cover To, and its subject lacks the link's key",
    "have the user reply to the assistant's latest mail, or copy the key from its subject",
)
FORWARDED_TOKEN = Reason(
    "its signature does not cover To, and it forwards a mail that has a key",
    "if the user has forwarded it to somebody else, unlink and link the address, which replaces the key",
)
UPGRADING = Reason("its signature does not cover To", "finish the cluster's upgrade, and have it sent again")
USER_REFUSED = Reason(
    "its user is suspended, or over a limit on tasks", "look at `clusterctl users show USER`, and have it sent again"
)
QUEUE_FULL = Reason("too many mails in its sender's name were waiting", "have it sent again later")
