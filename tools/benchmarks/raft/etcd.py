"""Three etcd members on loopback, the peer in the Raft benchmark. All settings except addresses are defaults.

etcd comes from Debian's package (3.4.23, the version used in this project's earlier measurements). The client uses
grpc.aio and the few messages declared here, so its language, library and concurrency match our side. Field numbers come
from etcd's rpc.proto.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from grpc import aio

from coordinator.common.rpc.channels import channel_options
from coordinator.local.daemons import Daemon
from coordinator.local.ports import free_ports
from tools.benchmarks.raft.load import Writer
from tools.dev import debian_package
from tools.dev.debian_package import Package

ETCD = Package("etcd", "etcd-server", "3.4.23", "bookworm", program="etcd", version_argument="--version")
TXN_PUTS_MAX = 128
"""etcd's default limit on operations per transaction."""
KEYS = 1_000
STATUS_TIMEOUT_S = 2.0

_FIELD = descriptor_pb2.FieldDescriptorProto
_MESSAGES: dict[str, tuple[tuple[str, int, int | str, bool], ...]] = {
    "ResponseHeader": (("member_id", 2, _FIELD.TYPE_UINT64, False), ("revision", 3, _FIELD.TYPE_INT64, False)),
    "PutRequest": (("key", 1, _FIELD.TYPE_BYTES, False), ("value", 2, _FIELD.TYPE_BYTES, False)),
    "PutResponse": (("header", 1, "ResponseHeader", False),),
    "WatchCreateRequest": (("key", 1, _FIELD.TYPE_BYTES, False),),
    "WatchRequest": (("create_request", 1, "WatchCreateRequest", False),),
    "WatchResponse": (("header", 1, "ResponseHeader", False),),
    "RequestOp": (("request_put", 2, "PutRequest", False),),
    "TxnRequest": (("success", 2, "RequestOp", True),),
    "TxnResponse": (("succeeded", 2, _FIELD.TYPE_BOOL, False),),
    "StatusRequest": (),
    "StatusResponse": (
        ("header", 1, "ResponseHeader", False),
        ("leader", 4, _FIELD.TYPE_UINT64, False),
        ("raft_applied_index", 7, _FIELD.TYPE_UINT64, False),
    ),
}
"""The fields in use, as (name, number, type or message name, is repeated)."""


def _message_classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="bench/etcd.proto", package="etcdserverpb", syntax="proto3")
    for message_name, fields in _MESSAGES.items():
        message = file.message_type.add(name=message_name)
        for name, number, kind, is_repeated in fields:
            field = message.field.add(name=name, number=number)
            field.label = _FIELD.LABEL_REPEATED if is_repeated else _FIELD.LABEL_OPTIONAL
            if isinstance(kind, str):
                field.type, field.type_name = _FIELD.TYPE_MESSAGE, f".etcdserverpb.{kind}"
            else:
                field.type = _FIELD.Type.ValueType(kind)
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"etcdserverpb.{name}")) for name in _MESSAGES
    }


_CLASSES = _message_classes()


def watch(channel: aio.Channel, key: bytes) -> Any:
    """Watch a key. The first response confirms the watch, and each later one has the revision of a change."""
    method = channel.stream_stream(
        "/etcdserverpb.Watch/Watch",
        request_serializer=_CLASSES["WatchRequest"].SerializeToString,
        response_deserializer=_CLASSES["WatchResponse"].FromString,
    )
    return method(iter([_CLASSES["WatchRequest"](create_request={"key": key})]))


class _Process(Daemon):
    """An etcd process, started and stopped through Daemon."""

    def __init__(self, member_id: str, arguments: list[str], log: Path) -> None:
        super().__init__("etcd", member_id, log, log)
        self.has_own_session = True  # As our masters do.
        self._arguments = arguments

    @property
    def command(self) -> list[str]:
        return self._arguments


class EtcdMember:
    """A client's connection to one member."""

    def __init__(self, address: str) -> None:
        self._channel = aio.insecure_channel(address, options=channel_options())
        self._put = self._call("KV/Put", "PutRequest", "PutResponse")
        self._txn = self._call("KV/Txn", "TxnRequest", "TxnResponse")
        self._status = self._call("Maintenance/Status", "StatusRequest", "StatusResponse")

    def _call(self, method: str, request: str, response: str) -> Any:
        return self._channel.unary_unary(
            f"/etcdserverpb.{method}",
            request_serializer=_CLASSES[request].SerializeToString,
            response_deserializer=_CLASSES[response].FromString,
        )

    async def write(self, number: int, timeout_s: float) -> None:
        """Commit one 32-byte put."""
        value = f"{number:032d}".encode()
        await self._put(_CLASSES["PutRequest"](key=f"bench/{number % KEYS}".encode(), value=value), timeout=timeout_s)

    async def put(self, key: bytes, value: bytes, timeout_s: float) -> int:
        """Commit one put, and return its revision."""
        response = await self._put(_CLASSES["PutRequest"](key=key, value=value), timeout=timeout_s)
        return int(response.header.revision)

    async def write_many(self, number: int, timeout_s: float) -> int:
        """Commit the largest transaction of puts that etcd allows, and return the number of puts."""
        put, operation = _CLASSES["PutRequest"], _CLASSES["RequestOp"]
        value = f"{number:032d}".encode()
        operations = [
            operation(request_put=put(key=f"bench/{key}".encode(), value=value)) for key in range(TXN_PUTS_MAX)
        ]
        await self._txn(_CLASSES["TxnRequest"](success=operations), timeout=timeout_s)
        return TXN_PUTS_MAX

    async def raft_position(self) -> tuple[bool, int]:
        """Return whether the member is the leader, and its applied index."""
        status = await self._status(_CLASSES["StatusRequest"](), timeout=STATUS_TIMEOUT_S)
        return status.leader == status.header.member_id, status.raft_applied_index if status.leader else 0

    async def close(self) -> None:
        """Close the connection."""
        await self._channel.close()


class EtcdCluster:
    """An etcd cluster in one directory. Raises PackageError if etcd is unavailable."""

    name = "etcd"

    def __init__(self, directory: Path, members: int = 3) -> None:
        program = debian_package.install(ETCD)
        directory.mkdir(parents=True, exist_ok=True)
        ports = [f"127.0.0.1:{port}" for port in free_ports(2 * members)]
        self.ids = [f"e{number + 1}" for number in range(members)]
        self.addresses = dict(zip(self.ids, ports[:members], strict=True))
        peers = {member_id: f"http://{port}" for member_id, port in zip(self.ids, ports[members:], strict=True)}
        self._processes: dict[str, Daemon] = {}
        for member_id in self.ids:
            client_url = f"http://{self.addresses[member_id]}"
            options = {
                "name": member_id,
                "data-dir": str(directory / member_id),
                "listen-client-urls": client_url,
                "advertise-client-urls": client_url,
                "listen-peer-urls": peers[member_id],
                "initial-advertise-peer-urls": peers[member_id],
                "initial-cluster": ",".join(f"{peer}={url}" for peer, url in peers.items()),
                "initial-cluster-state": "new",
            }
            arguments = [str(program), *(f"--{option}={value}" for option, value in options.items())]
            self._processes[member_id] = _Process(member_id, arguments, directory / f"{member_id}.log")

    def process(self, member_id: str) -> Daemon:
        """Return a member's process."""
        return self._processes[member_id]

    async def connect(self, member_id: str) -> EtcdMember:
        """Open a new connection."""
        return EtcdMember(self.addresses[member_id])

    async def prepare(self, writer: Writer) -> None:
        """Do nothing, since etcd keys need no setup."""
        await asyncio.sleep(0)

    def close(self) -> None:
        """Kill all members."""
        for process in self._processes.values():
            process.kill()
