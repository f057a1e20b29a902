"""A broker's allow-list, and the decision whether it permits a request. Nothing here does I/O.

Everything that is not listed is denied. Windows has many spellings of one path, so only the plain one is accepted.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Annotated, Literal, assert_never

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from coordinator.common.config.toml import parse_toml
from coordinator.common.model.errors import ConfigError, Forbidden

POLICY_VARIABLE = "BROKER_POLICY"
DATA_BYTES_MAX = 1 << 20
COMMAND_TIMEOUT_S = 60.0
_PATH = re.compile(r'[A-Za-z]:(\\[^\\/:*?"<>|\x00-\x1f]+(?<![. ]))+')
"""Excludes "..", streams, network and device paths, and the trailing dots and spaces that Windows strips."""
_DEVICE_NAME = re.compile(r"\\(CON|PRN|AUX|NUL|(COM|LPT)[0-9¹²³]|CONIN\$|CONOUT\$) *(\.|\\|$)", re.IGNORECASE)
_KEY = re.compile(r"HKLM(\\[^\\\x00-\x1f]+(?<!\.))+")

Operation = Literal[
    "read_file", "write_file", "read_registry", "write_registry", "stop_process", "run", "control_device"
]


def _check_path(path: str) -> str:
    if not _PATH.fullmatch(path) or _DEVICE_NAME.search(path):
        raise ValueError(r"must be a plain absolute path such as C:\Data\Reports")
    return path


def _check_key(key: str) -> str:
    if not _KEY.fullmatch(key):
        raise ValueError(r"must be a registry key such as HKLM\SOFTWARE\Example")
    return key


def _check_program(path: str) -> str:
    # Windows runs batch files through cmd.exe, which would interpret the caller's arguments.
    if not _check_path(path).lower().endswith(".exe"):
        raise ValueError("must be an .exe file")
    return path


FilePath = Annotated[str, AfterValidator(_check_path)]
RegistryKey = Annotated[str, AfterValidator(_check_key)]
Program = Annotated[str, AfterValidator(_check_program)]
Uint32 = Annotated[int, Field(ge=0, lt=1 << 32)]


class _Model(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", ser_json_bytes="base64", val_json_bytes="base64")


class Request(_Model):
    """One call. The audit log records everything except `data` and `value`."""

    operation: Operation
    target: str = Field(max_length=1_024)
    """A path, a registry key, or the name of a command or device in the policy."""
    name: str = Field(default="", max_length=256)
    """The name of a registry value."""
    arguments: tuple[Annotated[str, Field(max_length=1_024)], ...] = Field(default=(), max_length=32)
    process_id: Uint32 = 0
    data: bytes = Field(default=b"", max_length=DATA_BYTES_MAX, repr=False)
    value: Uint32 | Annotated[str, Field(max_length=32_767)] = Field(default="", repr=False)


class Response(_Model):
    """The result of a call."""

    outcome: Literal["done", "denied", "failed"] = "done"
    error: str = ""
    data: bytes = Field(default=b"", repr=False)
    value: int | str = Field(default="", repr=False)


class Command(_Model):
    """A program that callers may run."""

    program: Program
    arguments: tuple[str, ...] = ()
    parameters: tuple[re.Pattern[str], ...] = ()
    """The caller appends exactly one argument per pattern, which must match in full."""


class Device(_Model):
    """One control code that callers may send to one device."""

    path: str = Field(pattern=r"^\\\\[.?]\\.")
    control_code: Uint32
    input_bytes_max: Uint32 = 0


class BrokerPolicy(_Model):
    """Who may connect, and what they may do. Paths and keys include everything below them."""

    clients: tuple[str, ...] = (r"NT AUTHORITY\NetworkService",)
    read_file: tuple[FilePath, ...] = ()
    write_file: tuple[FilePath, ...] = ()
    read_registry: tuple[RegistryKey, ...] = ()
    write_registry: tuple[RegistryKey, ...] = ()
    stop_process: tuple[Program, ...] = ()
    commands: dict[str, Command] = Field(default_factory=dict)
    devices: dict[str, Device] = Field(default_factory=dict)

    def authorize(self, request: Request) -> None:
        """Raise Forbidden unless the policy allows the request."""
        try:
            if not self._allows(request):
                raise Forbidden(f"the broker's policy does not allow this {request.operation} of {request.target}")
        except ValueError as error:
            raise Forbidden(f"{request.target!r} {error}") from None

    def _allows(self, request: Request) -> bool:
        match request.operation:
            case "read_file" | "write_file" | "stop_process":
                return _is_below(_check_path(request.target), getattr(self, request.operation))
            case "read_registry" | "write_registry":
                return _is_below(_check_key(request.target), getattr(self, request.operation))
            case "run":
                command = self.commands.get(request.target)
                if command is None or len(command.parameters) != len(request.arguments):
                    return False
                return all(map(re.fullmatch, command.parameters, request.arguments, strict=False))
            case "control_device":
                device = self.devices.get(request.target)
                return device is not None and len(request.data) <= device.input_bytes_max
            case _:
                assert_never(request.operation)


def fold_case(name: str) -> bytes:
    """Lowercase only ASCII letters. Unicode's rules equate names that Windows keeps apart."""
    return name.encode(errors="surrogatepass").lower()


def _is_below(name: str, roots: Iterable[str]) -> bool:
    return any(fold_case(name + "\\").startswith(fold_case(root + "\\")) for root in roots)


def describe_problems(error: ValidationError) -> list[str]:
    """Return one line per invalid field, without the values."""
    return [
        f"{'.'.join(map(str, each['loc']))}: {each['msg'].removeprefix('Value error, ')}" for each in error.errors()
    ]


def parse_policy(text: str, source: str) -> BrokerPolicy:
    """Parse a TOML policy. `source` is the file name to use in errors. Raises ConfigError."""
    try:
        return BrokerPolicy.model_validate(parse_toml(text, source))
    except ValidationError as error:
        raise ConfigError([f"{source}: {problem}" for problem in describe_problems(error)]) from None
