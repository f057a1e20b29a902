"""A browser for an agent of any framework. The guide is tools/docs/agents/workspaces.md.

`browser` runs each tool call as steps, with `permissions` asking the user between them. In a step, `visit` borrows the
conversation's tab and saves it, `driver` operates its page, and `outline` turns that into text. The tabs and the stored
profile are in worker_agent/runtime/browser.
"""
