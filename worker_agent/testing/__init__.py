"""Test an app without a cluster or a model provider.

`AppTester` runs the cluster's own task code on memory and a virtual clock. `StandInModel` answers its model calls.
"""

from worker_agent.testing.stand_in.model import StandInModel
from worker_agent.testing.stand_in.request import ModelRequest
from worker_agent.testing.stand_in.script import Hold, HttpError, ModelReply, ToolCall
from worker_agent.testing.tester import AppTester

__all__ = ["AppTester", "Hold", "HttpError", "ModelReply", "ModelRequest", "StandInModel", "ToolCall"]
