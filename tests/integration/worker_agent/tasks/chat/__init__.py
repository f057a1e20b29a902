"""What real chat clients and products show of a conversation."""
