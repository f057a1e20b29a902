"""Which roles may call the access methods."""

from coordinator.common.tls.authorization import EVERYBODY, OPERATORS, READERS

_ACCESS = "/coordinator.v1.AccessService/"
_DAEMON = "/coordinator.v1.DaemonAccessService/"

ROLES = {
    _ACCESS + "GetAccessPolicy": EVERYBODY,
    _ACCESS + "RenewCertificate": EVERYBODY,
    _ACCESS + "RevokeCertificates": OPERATORS,
    _ACCESS + "SetTrustBundle": OPERATORS,
    _ACCESS + "InstallCaKey": OPERATORS,
    _DAEMON + "GetAccessStatus": READERS,
    _DAEMON + "ListAuditRecords": OPERATORS,
}
