"""What a model reads of a thread: the history, its prompts and its size. Pure."""
