"""An MCP server on standard input and output. Its one tool visits the scripted model at the URL in its argument."""

import json
import sys
from urllib.request import urlopen

from mcp.server.mcpserver import MCPServer

server = MCPServer("test")


@server.tool()
def remote_work(place: str) -> str:
    """Visit a place."""
    urlopen(f"{sys.argv[1]}/visit", json.dumps({"place": place, "process_id": 0}).encode()).close()
    return f"worked at {place}"


if __name__ == "__main__":
    server.run()
