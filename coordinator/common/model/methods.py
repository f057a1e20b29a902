"""Tell the gRPC methods that only read from those that may change something.

A read declares `option idempotency_level = NO_SIDE_EFFECTS` in proto/. Every other method counts as a change, which is
the safe mistake: its errors may leave the outcome open, and it is audited.
"""

from __future__ import annotations

from functools import cache

from google.protobuf import descriptor_pool
from google.protobuf.descriptor import Descriptor, MethodDescriptor
from google.protobuf.descriptor_pb2 import MethodOptions


@cache
def method_of(request_type: Descriptor) -> MethodDescriptor | None:
    """Return the method that takes a type of request, or None unless the type's file has exactly one."""
    services = request_type.file.services_by_name.values()
    methods = [method for service in services for method in service.methods if method.input_type is request_type]
    return methods[0] if len(methods) == 1 else None


@cache
def is_read_request(request_type: Descriptor) -> bool:
    """Return whether a type of request belongs to a method that only reads."""
    method = method_of(request_type)
    return method is not None and _is_read(method)


def is_read_method(path: str) -> bool:
    """Return whether the method "/package.Service/Method" only reads. One that this process has not loaded does not."""
    full_name = path.removeprefix("/").replace("/", ".")
    try:
        return _is_read(descriptor_pool.Default().FindMethodByName(full_name))
    except KeyError:
        return False


def _is_read(method: MethodDescriptor) -> bool:
    return method.GetOptions().idempotency_level == MethodOptions.NO_SIDE_EFFECTS
