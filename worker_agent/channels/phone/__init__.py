"""Phone calls on Twilio's ConversationRelay. See ../README.md."""
