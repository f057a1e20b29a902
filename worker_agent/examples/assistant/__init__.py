"""A personal assistant for any number of users. tools/docs/agents/assistant.md shows how to run it.

Read chat.py first, then tools.py, agenda.py and loops.py. A channel is on if its variables are set.
"""

from os import environ as env

from worker_agent import App
from worker_agent.channels import Email, Telegram, Twilio
from worker_agent.channels.mailbox import Mailbox

from . import chat, loops, mail

app = App()
app.include(chat.app)
app.include(loops.app)
app.include(mail.app)
app.plain_model(pool="gpt")  # For the titles and suggestions of a chat client such as Open WebUI.

if token := env.get("TELEGRAM_TOKEN"):
    api_url = env.get("TELEGRAM_API_URL", "https://api.telegram.org")
    telegram = Telegram(token=token, secret=env["TELEGRAM_SECRET"], url=env["PUBLIC_URL"], api_url=api_url)
    app.channel(telegram, task=chat.chat)

if number := env.get("TWILIO_NUMBER"):
    account, token = env["TWILIO_ACCOUNT_SID"], env["TWILIO_AUTH_TOKEN"]
    app.channel(Twilio(account_sid=account, auth_token=token, number=number, url=env["PUBLIC_URL"]), task=chat.chat)

if address := env.get("EMAIL_ADDRESS"):
    imap, smtp = env.get("EMAIL_IMAP", Mailbox.imap), env.get("EMAIL_SMTP", Mailbox.smtp)
    app.channel(Email(Mailbox(address, env["EMAIL_PASSWORD"], imap, smtp)), task=chat.chat)
