"""Pydantic AI's model for each provider, which `ctx.llm` and `ConfiguredModel` share.

Each maker's client takes a second or more to import, so each has a module that is imported only if it is needed.

| Module | Purpose |
| --- | --- |
| `catalog` | Creates and keeps a process's models. It is the only one that does not import Pydantic AI |
| `openai`, `anthropic`, `google`, `bedrock` | The providers that serve this maker's API |
| `others` | Any other provider that Pydantic AI knows |
| `reported` | Charges the usage that the library reports, where the meter cannot read the HTTP request |
| `handover` | Lets such a stream outlive its caller |
| `failures` | What the library's exceptions mean for a task |
| `pdf_names` | Sends the name of a PDF, which the library drops |
| `shortcuts` | Spares the libraries work that they would repeat for every request |
"""
