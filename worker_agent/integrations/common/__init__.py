"""Code shared by the adapters for Pydantic AI, the OpenAI Agents SDK and LangGraph. It imports no framework."""
