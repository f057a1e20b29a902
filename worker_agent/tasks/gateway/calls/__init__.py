"""Phone calls: the WebSocket between Twilio's ConversationRelay and a thread."""
