"""Connect users' outside accounts with OAuth. See tools/docs/agents/connections.md."""

from worker_agent.connections.declarations import Connection, Gmail, Google, McpServer

__all__ = ["Connection", "Gmail", "Google", "McpServer"]
