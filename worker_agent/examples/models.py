"""The models that the examples and the guides name. A test keeps the guides and `llm.model` in step with this file."""

OPENAI_MODEL = "gpt-6.1-terra"
ANTHROPIC_MODEL = "claude-sonnet-5-6"
GOOGLE_MODEL = "gemini-3.8-flash"
