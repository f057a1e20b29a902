"""Call a privilege broker from a task or a cron job."""

from __future__ import annotations

import os
from contextlib import closing
from typing import Literal

from pydantic import ValidationError

from coordinator.common.model.errors import Forbidden, IndefiniteError, InvalidRequest, Unreachable
from coordinator.windows.broker.policy import COMMAND_TIMEOUT_S, Operation, Request, Response, describe_problems


class BrokerFailed(IndefiniteError):
    """An allowed operation failed, or its response was lost."""


class Broker:
    """A broker on this machine. The methods block, and raise Forbidden, InvalidRequest, Unreachable or BrokerFailed."""

    def __init__(self, tier: Literal["system", "hardware"] = "system") -> None:
        self._tier = tier

    def read_file(self, path: str | os.PathLike[str]) -> bytes:
        """Return the content of a file of at most 1 MiB."""
        return self._call("read_file", os.fspath(path)).data

    def write_file(self, path: str | os.PathLike[str], data: bytes) -> None:
        """Create a file in an existing directory, or overwrite one in place, with at most 1 MiB."""
        self._call("write_file", os.fspath(path), data=data)

    def read_registry(self, key: str, name: str) -> int | str:
        """Return a registry value. The key starts with HKLM."""
        return self._call("read_registry", key, name=name).value

    def write_registry(self, key: str, name: str, value: int | str) -> None:
        """Set a DWORD or string value, and create its key if necessary."""
        self._call("write_registry", key, name=name, value=value)

    def stop_process(self, program: str, process_id: int) -> None:
        """Kill a process, provided that `program` is the full path of its executable."""
        self._call("stop_process", program, process_id=process_id)

    def run(self, command: str, *arguments: str) -> tuple[int, bytes]:
        """Run a command from the policy. Return its exit status (137 if killed after 60 s) and first MiB of output."""
        response = self._call("run", command, arguments=arguments)
        return int(response.value), response.data

    def control_device(self, device: str, data: bytes = b"") -> bytes:
        """Send a control code from the policy, and return at most 64 KiB of the driver's output."""
        return self._call("control_device", device, data=data).data

    def _call(self, operation: Operation, target: str, **fields: object) -> Response:
        if os.name != "nt":
            raise Unreachable("the privilege broker needs Windows; run this task in a pool of Windows workers")
        from coordinator.windows.broker import pipe

        try:
            message = Request.model_validate({"operation": operation, "target": target, **fields}).model_dump_json()
            connection = pipe.connect(self._tier)
        except ValidationError as error:
            raise InvalidRequest("; ".join(describe_problems(error))) from None
        except PermissionError:
            raise Forbidden(f"this account is not in `clients` of the {self._tier} broker's policy") from None
        except OSError as error:
            raise Unreachable(f"cannot reach the {self._tier} broker: {error}; see `clusterctl windows list`") from None
        try:
            with closing(connection):
                connection.send(message.encode())
                response = Response.model_validate_json(connection.receive(COMMAND_TIMEOUT_S + pipe.IO_TIMEOUT_S))
        except OSError as error:
            raise BrokerFailed(f"no response from the {self._tier} broker: {error}") from None
        if response.outcome != "done":
            raise (Forbidden if response.outcome == "denied" else BrokerFailed)(response.error)
        return response
