"""Convert the files in a function tool's result before LangChain turns that result into text.

Callbacks and middleware see only the finished message, in which an object has become its `str()`. So the call runs on
a copy of the tool, of a subclass. The copy is made after all middleware, which may compare `request.tool` with its own.
"""

from __future__ import annotations

from typing import Any

from langchain_core.callbacks import AsyncCallbackManagerForToolRun, CallbackManagerForToolRun
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import StructuredTool
from langgraph.prebuilt.tool_node import ToolCallRequest

from worker_agent.integrations.langgraph.tool_files import as_file_blocks


class NodeKeepingFiles:
    """Stands for a ToolNode in one tool call. The node itself is shared, and stays unchanged."""

    def __init__(self, node: Any) -> None:
        self._node = node

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def _execute_tool_sync(self, request: ToolCallRequest, *args: Any) -> Any:
        return self._node._execute_tool_sync(_keeping_files(request), *args)

    async def _execute_tool_async(self, request: ToolCallRequest, *args: Any) -> Any:
        return await self._node._execute_tool_async(_keeping_files(request), *args)


class _ToolKeepingFiles(StructuredTool):
    """LangChain reads the signatures of these methods, to decide what it passes."""

    def _run(
        self, *args: Any, config: RunnableConfig, run_manager: CallbackManagerForToolRun | None = None, **kwargs: Any
    ) -> Any:
        return self._converted(super()._run(*args, config=config, run_manager=run_manager, **kwargs))

    async def _arun(
        self,
        *args: Any,
        config: RunnableConfig,
        run_manager: AsyncCallbackManagerForToolRun | None = None,
        **kwargs: Any,
    ) -> Any:
        return self._converted(await super()._arun(*args, config=config, run_manager=run_manager, **kwargs))

    def _converted(self, response: Any) -> Any:
        if self.response_format == "content":
            return as_file_blocks(response)
        match response:
            case tuple((content, artifact)):  # The model never reads the artifact.
                return as_file_blocks(content), artifact
        return response


def _keeping_files(request: ToolCallRequest) -> ToolCallRequest:
    tool = request.tool
    # An app's own class of tool may have other methods, and state that a copy would lose.
    if tool is None or type(tool) is not StructuredTool:
        return request
    return request.override(tool=_ToolKeepingFiles.model_construct(**dict(tool)))
