"""A personal assistant for any number of users. tools/docs/agents/assistant.md shows how to run it.

Read chat.py first, then tools.py, reminders.py, spending.py, jobs.py and loops.py.
services.py has what the environment turns on.
"""

from worker_agent import App

from . import chat, jobs, loops, mail, reminders, services

app = App()
for module in (chat, jobs, loops, mail, reminders):
    app.include(module.app)
app.plain_model(pool="gpt")  # For the titles and suggestions of a chat client such as Open WebUI.

for channel in services.channels:
    app.channel(channel, task=chat.chat)
for connection in services.connections:
    app.connection(connection, url=services.public_url())
