"""What the dashboard and the chat page share: colours, the view of a conversation, and its libraries."""
