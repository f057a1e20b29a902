"""Which roles may call the token methods."""

from coordinator.security.authorization import OPERATORS
from coordinator.security.certificates import Role

_TOKENS = "/coordinator.api.v1.TokenService/"

ROLES = {
    _TOKENS + "CreateToken": OPERATORS,
    _TOKENS + "ListTokens": OPERATORS,
    _TOKENS + "RevokeToken": OPERATORS,
    _TOKENS + "SyncTokens": OPERATORS | {Role.WORKER},
}
