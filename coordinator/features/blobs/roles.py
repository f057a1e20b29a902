"""Which roles may call the blob methods."""

from coordinator.common.tls.certificates import WORKER_ROLES, Role

_BLOBS = "/coordinator.v1.BlobService/"
# Blobs are user data, so readers and masters get nothing. An instance must send a grant or a token with each call.
_CLIENTS = frozenset({Role.OPERATOR, Role.SERVICE})
_CALLERS = _CLIENTS | frozenset(WORKER_ROLES)

ROLES = {
    _BLOBS + "OpenBlob": _CALLERS,
    _BLOBS + "WriteBlobPart": _CALLERS,
    _BLOBS + "FinishBlob": _CALLERS,
    _BLOBS + "ReadBlobPart": _CALLERS,
    _BLOBS + "NameBlob": _CALLERS,
    _BLOBS + "ListBlobs": _CALLERS,
    _BLOBS + "ListStoredBlobs": _CLIENTS,
}
