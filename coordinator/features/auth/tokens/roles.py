"""Which roles may call the token methods."""

from coordinator.common.tls.authorization import OPERATORS
from coordinator.common.tls.certificates import Role

_TOKENS = "/coordinator.v1.TokenService/"

ROLES = {
    _TOKENS + "CreateToken": OPERATORS,
    _TOKENS + "ListTokens": OPERATORS,
    _TOKENS + "RevokeToken": OPERATORS,
    _TOKENS + "SyncTokens": OPERATORS | {Role.WORKER, Role.INSTANCE},
}
