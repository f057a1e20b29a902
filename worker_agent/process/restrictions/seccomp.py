"""Stop this process and its descendants from changing the resource limits and priorities of other processes.

Linux allows that within an account, and Landlock does not cover it. A CPU time limit of one second kills a daemon.
CPU affinity is left alone, because thread pools set it by thread id, which a filter cannot tell from another process.
"""

import errno
import os
import struct

from worker_agent.process.restrictions import kernel

_GENERIC = (261, 140, 30, 118, 119, 274)
_NUMBERS = {
    0xC000003E: (302, 141, 251, 142, 144, 314),  # x86-64
    0x40000003: (340, 97, 289, 154, 156, 351),  # x86
    0xC00000B7: _GENERIC,  # ARM64
    0x40000028: (369, 97, 314, 154, 156, 380),  # ARM
    0xC00000F3: _GENERIC,  # RISC-V
}
"""By AUDIT_ARCH: prlimit64, setpriority, ioprio_set, sched_setparam, sched_setscheduler and sched_setattr."""
_X32_BIT = 0x40000000
_PRIO_PROCESS, _IOPRIO_WHO_PROCESS = 0, 1
_LOAD, _AND, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x54, 0x15, 0x06
_NUMBER, _ARCHITECTURE, _FIRST, _SECOND, _THIRD = 0, 4, 16, 24, 32
"""Offsets in `struct seccomp_data`. That of an argument is that of its low 32 bits."""

Program = list[tuple[int, int, int, int]]
"""Classic BPF: the operation, the instructions to skip if true and if false, and the operand."""

_ALLOW: Program = [(_RETURN, 0, 0, 0x7FFF0000)]
_DENY: Program = [(_RETURN, 0, 0, 0x50000 | errno.EPERM)]


def enforce() -> None:
    """Allow these calls only on the caller (id 0) and on this process. Needs no_new_privs, and raises OSError."""

    def only_own(offset: int) -> Program:
        return _load(offset) + _if(0, _ALLOW) + _if(os.getpid(), _ALLOW) + _DENY

    def only_own_process(kind: int) -> Program:  # The other kinds are a process group and a whole account.
        return _load(_FIRST) + _if(kind, only_own(_SECOND)) + _DENY

    allow_reading = _load(_THIRD) + _if(0, _load(_THIRD + 4) + _if(0, _ALLOW))
    checks = [allow_reading + only_own(_FIRST), only_own_process(_PRIO_PROCESS), only_own_process(_IOPRIO_WHO_PROCESS)]
    checks += [only_own(_FIRST)] * 3
    program = _load(_ARCHITECTURE)
    for architecture, numbers in _NUMBERS.items():
        calls = [*_load(_NUMBER), (_AND, 0, 0, _X32_BIT - 1)]
        for number, check in zip(numbers, checks, strict=True):
            calls += _if(number, check)
        program += _if(architecture, calls + _ALLOW)
    kernel.add_seccomp_filter([struct.pack("HBBI", *instruction) for instruction in program + _ALLOW])


def _load(offset: int) -> Program:
    return [(_LOAD, 0, 0, offset)]


def _if(value: int, then: Program) -> Program:
    return [(_JUMP_IF_EQUAL, 0, len(then), value), *then]
