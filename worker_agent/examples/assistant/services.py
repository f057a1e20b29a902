"""The channels, the connections and the optional tools. Each is on if its variables are set."""

from importlib.util import find_spec
from os import environ as env

from worker_agent.channels import Channel, Email, Phone, Telegram, Twilio
from worker_agent.channels.mailbox import Mailbox
from worker_agent.connections import Connection, Gmail, McpServer


def public_url() -> str:
    """Return where services and browsers reach the gateway."""
    return env["PUBLIC_URL"]


channels: list[Channel | Phone] = []
connections: list[Connection] = []
phone: Phone | None = None
gmail: Gmail | None = None
has_browser = find_spec("playwright") is not None
windows_users = env.get("WINDOWS_USERS", "").split()
windows_policy = env.get("WINDOWS_POLICY_SUMMARY", "")

if env.get("TELEGRAM_TOKEN"):
    api_url = env.get("TELEGRAM_API_URL", "https://api.telegram.org")
    secret = env.get("TELEGRAM_SECRET", "")
    webhook_url = public_url() if secret else ""  # Without a webhook, it polls.
    telegram = Telegram(token=env["TELEGRAM_TOKEN"], url=webhook_url, secret=secret, api_url=api_url)
    channels.append(telegram)

if env.get("TWILIO_NUMBER"):
    number = env["TWILIO_NUMBER"]
    account = env["TWILIO_ACCOUNT_SID"]
    token = env["TWILIO_AUTH_TOKEN"]
    api_url = env.get("TWILIO_API_URL", "https://api.twilio.com")
    countries = env.get("TWILIO_COUNTRIES", "").replace(",", " ").split() or None
    shared_key = env.get("TWILIO_SHARED_KEY", "")
    phone = Phone(
        account_sid=account,
        auth_token=token,
        number=number,
        url=public_url(),
        countries=countries,
        shared_key=shared_key,
        api_url=api_url,
    )
    sms = Twilio(
        account_sid=account,
        auth_token=token,
        number=number,
        url=public_url(),
        countries=countries,
        shared_key=shared_key,
        api_url=api_url,
    )
    channels += [phone, sms]

own_address = env.get("EMAIL_ADDRESS", "")
if own_address:
    imap = env.get("EMAIL_IMAP", Mailbox.imap)
    smtp = env.get("EMAIL_SMTP", Mailbox.smtp)
    channels.append(Email(Mailbox(own_address, env["EMAIL_PASSWORD"], imap=imap, smtp=smtp)))

if env.get("GOOGLE_CLIENT_ID"):
    gmail = Gmail(client_id=env["GOOGLE_CLIENT_ID"], client_secret=env["GOOGLE_CLIENT_SECRET"])
    connections.append(gmail)

for server in env.get("MCP_SERVERS", "").split():  # Such as "notes=https://mcp.example.com/mcp".
    name, _, url = server.partition("=")
    connections.append(McpServer(name, url, allowed_hosts=env.get("MCP_ALLOWED_HOSTS", "").split()))
