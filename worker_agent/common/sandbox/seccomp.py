"""Filters of system calls, in classic BPF."""

import errno
import os
import struct

from worker_agent.base.process.restrictions import kernel

_MACHINES = {"x86_64": (0xC000003E, 0), "aarch64": (0xC00000B7, 1), "riscv64": (0xC00000F3, 1)}
"""The AUDIT_ARCH, and the position of the machine's numbers in the pairs below."""
_SOCKET, _CONNECT, _SENDTO, _IOCTL = (41, 198), (42, 203), (44, 206), (16, 29)
_FALLOCATE, _IO_URING_SETUP = (285, 47), (425, 425)
_KEYRINGS = (248, 217), (249, 218), (250, 219)
_AF_VSOCK = 40
_RESERVE_SPACE = 0x40305828, 0x4030582A, 0x40305839
"""FS_IOC_RESVSP, FS_IOC_RESVSP64 and FS_IOC_ZERO_RANGE, the older forms of `fallocate`."""
_X32_BIT = 0x40000000
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_AT_LEAST, _RETURN = 0x20, 0x15, 0x35, 0x06
_NUMBER, _ARCHITECTURE, _FIRST, _SECOND, _SIXTH = 0, 4, 16, 24, 56
"""Offsets in `struct seccomp_data`. That of an argument is that of its low 32 bits."""

Program = list[tuple[int, int, int, int]]
"""The operation, the instructions to skip if true and if false, and the operand."""

_ALLOW: Program = [(_RETURN, 0, 0, 0x7FFF0000)]


def is_supported() -> bool:
    """Return whether this machine's calls are known."""
    return os.uname().machine in _MACHINES and struct.calcsize("P") == 8


def sandbox_filter() -> bytes:
    """Refuse what namespaces do not contain. The calls fail as on a system without them, which programs expect."""
    reserving = [each for number in _RESERVE_SPACE for each in _if(number, _fail(errno.EOPNOTSUPP))]
    return _assemble(
        {
            _SOCKET: _load(_FIRST) + _if(_AF_VSOCK, _fail(errno.EAFNOSUPPORT)) + _ALLOW,  # It leads to the hypervisor.
            _FALLOCATE: _fail(errno.EOPNOTSUPP),  # It could fill the disk between two measurements.
            _IOCTL: _load(_SECOND) + reserving + _ALLOW,
            _IO_URING_SETUP: _fail(errno.ENOSYS),  # Its operations bypass this filter.
            **dict.fromkeys(_KEYRINGS, _fail(errno.ENOSYS)),  # The worker's session keyring is inherited.
        }
    )


def deny_network() -> None:
    """Refuse to connect a socket, or to send to an address. Needs no_new_privs, and raises OSError."""
    if not is_supported():
        raise OSError(errno.ENOSYS, "needs 64-bit x86, ARM or RISC-V", "seccomp")
    sending = _load(_SIXTH) + _if(0, _ALLOW) + _fail(errno.EPERM)
    kernel.add_seccomp_filter(_assemble({_CONNECT: _fail(errno.EPERM), _SENDTO: sending}))


def _assemble(actions: dict[tuple[int, int], Program]) -> bytes:
    """Build a filter from the action for each call. It refuses all calls of another architecture."""
    architecture, column = _MACHINES[os.uname().machine]
    program = [*_load(_ARCHITECTURE), (_JUMP_IF_EQUAL, 1, 0, architecture), *_fail(errno.ENOSYS)]
    program += [*_load(_NUMBER), (_JUMP_IF_AT_LEAST, 0, 1, _X32_BIT), *_fail(errno.ENOSYS)]
    program += [each for numbers, action in actions.items() for each in _if(numbers[column], action)]
    return b"".join(struct.pack("HBBI", *each) for each in program + _ALLOW)


def _load(offset: int) -> Program:
    return [(_LOAD, 0, 0, offset)]


def _fail(number: int) -> Program:
    return [(_RETURN, 0, 0, 0x50000 | number)]


def _if(value: int, then: Program) -> Program:
    return [(_JUMP_IF_EQUAL, 0, len(then), value), *then]
