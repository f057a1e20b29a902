"""Bring a message to its user: `route` finds the user, and `receive` acts on the message.

These are the replies that those tasks give by themselves.
"""

from coordinator.apps.threads.model import ATTACHMENT_BYTES_MAX, ATTACHMENTS_MAX

NO_OPEN_QUESTION = "No open question has that code. It may have been answered, or withdrawn by a later message."
QUESTION_CLOSED = "That question was already answered or withdrawn, so nothing has changed."
ANSWER_NEEDS_CODE = "To answer the question, please add its number to your YES or NO."
ANSWER_FIRST = (
    "A question is still open, so I have not read this mail. Please reply with YES or NO and the question's number "
    "as the first line, or send /stop to drop the question."
)
TOKEN_ADVICE = "To write to me, reply to any of my mails. In a new mail, copy the key in brackets from my subject."
TOKEN_MISSING = (
    "A mail from your address was not accepted, because its subject lacks your key. "
    f"If it was meant for me, please send it again. {TOKEN_ADVICE}"
)
TOKEN_MISSING_SUBJECT = "New conversation"
UNLINKED = "This address is no longer linked."
WELCOME = "Hello! Just write to me. Send /stop to interrupt me, or /new to start a new conversation."
NEW_CONVERSATION = "This is a new conversation."
UNSUPPORTED = "Sorry, I cannot read {kind}. Please send me text or a file."
NOT_LINKED = (
    "Hello! This chat is not linked to an account yet. Please ask whoever runs this assistant for a new invitation. "
    "Each one works once, for ten minutes."
)
NOT_ACCEPTED = "Sorry, that message was not accepted. Please try again later."
FILE_NOT_RECEIVED = (
    "Sorry, I could not receive a file that you sent. "
    f"I can take up to {ATTACHMENTS_MAX} files at a time, of {ATTACHMENT_BYTES_MAX >> 20} MB together."
)
"""The reply when an attachment could not be downloaded or is over the limits.

It does not name the file, because a stranger may have chosen that name, and this counts as the assistant's words.
"""
