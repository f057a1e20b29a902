"""Filter the system calls that Landlock does not cover.

Linux lets a process change the resource limits and priorities of its account, and a CPU time limit kills a daemon.
Thread pools set CPU affinity by thread id, which only a supervisor can tell from another process.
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
_SUPERVISED_MACHINES = {"x86_64": (0xC000003E, 0), "aarch64": (0xC00000B7, 1), "riscv64": (0xC00000F3, 1)}
"""The AUDIT_ARCH, and the position of the machine's numbers in the pairs below, where -1 means no such call."""
_SECCOMP, _CONNECT, _SENDTO = (317, 277), (42, 203), (44, 206)
_SUPERVISED = {
    "setsid": (112, 157),
    "setpgid": (109, 154),
    "chmod": (90, -1),
    "fchmod": (91, 52),
    "fchmodat": (268, 53),
    "fchmodat2": (452, 452),
    "chown": (92, -1),
    "fchown": (93, 55),
    "lchown": (94, -1),
    "fchownat": (260, 54),
    "utimensat": (280, 88),
    "symlink": (88, -1),
    "symlinkat": (266, 36),
    "link": (86, -1),
    "linkat": (265, 37),
    "rename": (82, -1),
    "renameat": (264, 38),
    "renameat2": (316, 276),
    "flock": (73, 32),
    "fcntl": (72, 25),
    "sched_setaffinity": (203, 122),
}
_FALLOCATE, _INOTIFY_ADD_WATCH, _FANOTIFY_INIT = (285, 47), (254, 27), (300, 262)
_ONLY_IN_WORKSPACE = (
    *(_SUPERVISED[name] for name in ("setsid", "setpgid")),
    *(_FALLOCATE, _INOTIFY_ADD_WATCH, _FANOTIFY_INIT),
)
_SETRLIMIT, _PRLIMIT = (160, 164), (302, 261)
RLIMIT_LOCKS = 10
"""It marks a task's programs; see ../supervision/marks.py."""
_SET_LOCK = (6, 7, 37, 38)
"""F_SETLK, F_SETLKW, F_OFD_SETLK and F_OFD_SETLKW."""
_F_SETLEASE, _F_SETDELEG = 1024, 1040
"""A lease or a delegation blocks whoever else opens the file, for up to 45 s."""
_UNSUPPORTED = {
    errno.EOPNOTSUPP: (
        *((188, 5), (189, 6), (190, 7), (463, 463)),  # setxattr, which can set an ACL and so the mode
        *((197, 14), (198, 15), (199, 16), (466, 466), (469, 469)),  # removexattr and file_setattr
        _FALLOCATE,  # It can fill a disk at once, whatever the limit on a file's size
    ),
    errno.ENOSYS: (
        *(_INOTIFY_ADD_WATCH, _FANOTIFY_INIT),  # They show the names in any directory
        (425, 425),  # io_uring_setup, whose operations bypass the filter
        *((132, -1), (235, -1), (261, -1)),  # The predecessors of utimensat
        # These objects belong to the whole account, and outlive their programs.
        *((29, 194), (30, 196), (31, 195)),  # System V shared memory
        *((64, 190), (65, 193), (66, 191), (220, 192)),  # System V semaphores
        *((68, 186), (69, 189), (70, 188), (71, 187), (240, 180), (241, 181)),  # System V and POSIX message queues
        *((248, 217), (249, 218), (250, 219)),  # Keyrings
    ),
}
"""Calls that fail as they do on a file system or a kernel without them, which programs expect."""
_TRACED = {
    **{"socket": (41, 198), "connect": _CONNECT, "accept": (43, 202), "accept4": (288, 242)},
    # The others stop only in a process that has a datagram socket.
    **{"close": (3, 57), "close_range": (436, 436)},
    **{"dup": (32, 23), "dup2": (33, -1), "dup3": (292, 24), "fcntl": (72, 25)},
    **{"read": (0, 63), "readv": (19, 65), "preadv2": (327, 286), "sendfile": (40, 71)},
    **{"write": (1, 64), "writev": (20, 66), "pwritev2": (328, 287), "splice": (275, 76)},
    **{"sendto": _SENDTO, "sendmsg": (46, 211), "sendmmsg": (307, 269)},
    **{"recvfrom": (45, 207), "recvmsg": (47, 212), "recvmmsg": (299, 243)},
}
_CLONE, _UNSHARE, _PRCTL, _SETSOCKOPT = (56, 220), (272, 97), (157, 167), (54, 208)
_UNTRACEABLE = ((435, 435), (206, 0), (425, 425), (438, 438))
"""clone3, whose flags a filter cannot read, io_setup, io_uring_setup and pidfd_getfd."""
_CLONE_FILES, _CLONE_THREAD, _CLONE_UNTRACED, _CLOSE_RANGE_UNSHARE = 0x400, 0x10000, 0x800000, 2
_PR_SET_DUMPABLE, _MSG_FASTOPEN, _IPPROTO_TCP, _TCP_FASTOPEN_CONNECT = 4, 0x20000000, 6, 30
_LOCAL_FAMILIES, _INTERNET_FAMILIES, _SOCKET_TYPES, _PROTOCOLS = (1, 16), (2, 10), (1, 2), (0, 1, 6, 17, 58)
"""Unix and netlink; IPv4 and IPv6; streams and datagrams; the default, ICMP, TCP, UDP and ICMPv6."""
_X32_BIT = 0x40000000
_PRIO_PROCESS, _IOPRIO_WHO_PROCESS = 0, 1
_LOAD, _AND, _JUMP_IF_EQUAL, _JUMP_IF_AT_LEAST, _RETURN = 0x20, 0x54, 0x15, 0x35, 0x06
_NUMBER, _ARCHITECTURE, _FIRST, _SECOND, _THIRD, _FOURTH, _SIXTH = 0, 4, 16, 24, 32, 40, 56
"""Offsets in `struct seccomp_data`. That of an argument is that of its low 32 bits."""

Program = list[tuple[int, int, int, int]]
"""Classic BPF: the operation, the instructions to skip if true and if false, and the operand."""

_ALLOW: Program = [(_RETURN, 0, 0, 0x7FFF0000)]
_DENY: Program = [(_RETURN, 0, 0, 0x50000 | errno.EPERM)]
_NOTIFY: Program = [(_RETURN, 0, 0, 0x7FC00000)]
_TRACE: Program = [(_RETURN, 0, 0, 0x7FF00000)]


def enforce() -> None:
    """Allow these calls only on the caller (id 0) and on this process. Needs no_new_privs, and raises OSError."""

    def only_own(offset: int) -> Program:
        return _load(offset) + _if(0, _ALLOW) + _if(os.getpid(), _ALLOW) + _DENY

    def only_own_process(kind: int) -> Program:  # The other kinds are a process group and a whole account.
        return _load(_FIRST) + _if(kind, only_own(_SECOND)) + _DENY

    checks = [
        _allow_reading() + only_own(_FIRST),
        only_own_process(_PRIO_PROCESS),
        only_own_process(_IOPRIO_WHO_PROCESS),
    ]
    checks += [only_own(_FIRST)] * 3
    program = _load(_ARCHITECTURE)
    for architecture, numbers in _NUMBERS.items():
        calls = [*_load(_NUMBER), (_AND, 0, 0, _X32_BIT - 1)]
        for number, check in zip(numbers, checks, strict=True):
            calls += _if(number, check)
        program += _if(architecture, calls + _ALLOW)
    kernel.add_seccomp_filter([struct.pack("HBBI", *instruction) for instruction in program + _ALLOW])


def supervise(*, in_workspace: bool) -> int:
    """Pass the calls in `_SUPERVISED` to the returned descriptor, and refuse those that reach other users.

    Programs for another architecture, such as 32-bit ones, can make no call. Needs no_new_privs, and raises OSError.
    """
    _, column = _machine()
    actions = {pair[column]: _NOTIFY for pair in _SUPERVISED.values()}
    actions |= {pair[column]: _fail(number) for number, pairs in _UNSUPPORTED.items() for pair in pairs}
    actions[_SUPERVISED["sched_setaffinity"][column]] = _load(_FIRST) + _if(0, _ALLOW) + _NOTIFY
    # A read lock holds up only writers, and all that a workspace's programs can read elsewhere is installed software.
    locks = [] if in_workspace else _if_any(_SET_LOCK, _NOTIFY)
    leases = _if(_F_SETLEASE, _DENY) + _if(_F_SETDELEG, _DENY)
    actions[_SUPERVISED["fcntl"][column]] = _load(_SECOND) + leases + locks + _ALLOW
    actions[_SETRLIMIT[column]] = _load(_FIRST) + _if(RLIMIT_LOCKS, _DENY) + _ALLOW
    actions[_PRLIMIT[column]] = _load(_SECOND) + _if(RLIMIT_LOCKS, _allow_reading() + _DENY) + _ALLOW
    for pair in () if in_workspace else _ONLY_IN_WORKSPACE:
        del actions[pair[column]]
    return kernel.add_seccomp_listener(_SECCOMP[column], _assemble(actions))


def trace() -> None:
    """Stop for the tracer at each new socket and connection, and refuse what it could not count. Raises OSError."""

    def without(offset: int, flag: int, error: int) -> Program:
        return _load_bits(offset, flag) + _if(0, _ALLOW) + _fail(error)

    internet = _load_bits(_SECOND, 0xF) + _if_any(
        _SOCKET_TYPES, _load(_THIRD) + _if_any(_PROTOCOLS, _TRACE) + _fail(errno.EPROTONOSUPPORT)
    )
    families = _if_any(_LOCAL_FAMILIES, _ALLOW) + _if_any(_INTERNET_FAMILIES, internet + _fail(errno.EPERM))
    sharing = _load_bits(_FIRST, _CLONE_FILES | _CLONE_THREAD | _CLONE_UNTRACED)
    fast_open = _load(_THIRD) + _if(_TCP_FASTOPEN_CONNECT, _fail(errno.EOPNOTSUPP))
    actions = {
        **dict.fromkeys(_UNTRACEABLE, _fail(errno.ENOSYS)),
        **dict.fromkeys((_CONNECT, _TRACED["accept"], _TRACED["accept4"]), _TRACE),
        _TRACED["socket"]: _load(_FIRST) + families + _fail(errno.EAFNOSUPPORT),
        # Each process has one table of descriptors.
        _CLONE: sharing + _if_any((0, _CLONE_FILES | _CLONE_THREAD), _ALLOW) + _DENY,
        _UNSHARE: without(_FIRST, _CLONE_FILES, errno.EPERM),
        _TRACED["close_range"]: without(_THIRD, _CLOSE_RANGE_UNSHARE, errno.ENOSYS),
        # TCP Fast Open connects without `connect`.
        _SENDTO: without(_FOURTH, _MSG_FASTOPEN, errno.EOPNOTSUPP),
        _TRACED["sendmsg"]: without(_THIRD, _MSG_FASTOPEN, errno.EOPNOTSUPP),
        _TRACED["sendmmsg"]: without(_FOURTH, _MSG_FASTOPEN, errno.EOPNOTSUPP),
        _SETSOCKOPT: _load(_SECOND) + _if(_IPPROTO_TCP, fast_open) + _ALLOW,
        # This succeeds without effect, since some programs exit otherwise. Landlock keeps other calls' programs out.
        _PRCTL: _load(_FIRST) + _if(_PR_SET_DUMPABLE, _fail(0)) + _ALLOW,
    }
    kernel.add_seccomp_filter(_assemble({pair[_machine()[1]]: action for pair, action in actions.items()}))


def traced_calls() -> dict[int, str]:
    """Return the names of the calls that the tracer follows, by number."""
    return {pair[_machine()[1]]: name for name, pair in _TRACED.items()}


def deny_network() -> None:
    """Refuse to connect a socket, or to send to an address. Needs no_new_privs, and raises OSError."""
    _, column = _machine()
    program = _load(_NUMBER) + _if(_CONNECT[column], _DENY)
    program += _if(_SENDTO[column], _load(_SIXTH) + _if(0, _ALLOW) + _DENY)
    kernel.add_seccomp_filter([struct.pack("HBBI", *each) for each in program + _ALLOW])


def supervised_call(number: int) -> str:
    """Return the name of a call that `supervise` has passed on."""
    _, column = _SUPERVISED_MACHINES[os.uname().machine]
    return next(name for name, pair in _SUPERVISED.items() if pair[column] == number)


def call_number(name: str) -> int:
    """Return the number of a supervised call on this machine."""
    return _SUPERVISED[name][_SUPERVISED_MACHINES[os.uname().machine][1]]


def is_supported() -> bool:
    """Return whether `supervise` and `trace` know this machine's calls."""
    return os.uname().machine in _SUPERVISED_MACHINES and struct.calcsize("P") == 8


def _assemble(actions: dict[int, Program]) -> list[bytes]:
    """Build a filter from the action for each call's number. It refuses all calls of another architecture."""
    program = [*_load(_ARCHITECTURE), (_JUMP_IF_EQUAL, 1, 0, _machine()[0]), *_fail(errno.ENOSYS)]
    program += [*_load(_NUMBER), (_JUMP_IF_AT_LEAST, 0, 1, _X32_BIT), *_fail(errno.ENOSYS)]
    program += [each for number, action in actions.items() if number >= 0 for each in _if(number, action)]
    return [struct.pack("HBBI", *each) for each in program + _ALLOW]


def _machine() -> tuple[int, int]:
    if not is_supported():
        raise OSError(errno.ENOSYS, "needs 64-bit x86, ARM or RISC-V", "seccomp")
    return _SUPERVISED_MACHINES[os.uname().machine]


def _allow_reading() -> Program:
    """Allow `prlimit64` without a new limit."""
    return _load(_THIRD) + _if(0, _load(_THIRD + 4) + _if(0, _ALLOW))


def _load(offset: int) -> Program:
    return [(_LOAD, 0, 0, offset)]


def _load_bits(offset: int, mask: int) -> Program:
    return [*_load(offset), (_AND, 0, 0, mask)]


def _fail(number: int) -> Program:
    return [(_RETURN, 0, 0, 0x50000 | number)]


def _if_any(values: tuple[int, ...], then: Program) -> Program:
    return [each for value in values for each in _if(value, then)]


def _if(value: int, then: Program) -> Program:
    return [(_JUMP_IF_EQUAL, 0, len(then), value), *then]
