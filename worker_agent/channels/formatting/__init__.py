"""Turn the Markdown of a reply into messages that a channel can show. Pure."""
