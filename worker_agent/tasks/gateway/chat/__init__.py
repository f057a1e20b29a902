"""The formats and rules of the OpenAI-compatible endpoint. Its routes are in ../completions.py."""
