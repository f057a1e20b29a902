"""The providers' APIs. Each has a parser with its refusals, and a renderer."""
