"""The worker's side of enrolment: obtain a certificate, then the configuration. Everything here blocks.

The private key is saved before it is enrolled, so an interrupted join can be repeated with the same token. Nothing
from the HTTP response is saved until it has been verified against the token's CA hash.
"""

from __future__ import annotations

import http.client
import json
import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from google.protobuf.message import DecodeError

from coordinator.api.v1.enrolment_pb2 import ExportMasterFilesRequest, GetWorkerConfigRequest, JoinRequest, JoinResponse
from coordinator.api.v1.enrolment_pb2_grpc import EnrolmentServiceStub
from coordinator.common.config.addresses import check_address, split_address
from coordinator.common.config.loader import parse, worker_settings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import (
    ConfigError,
    CoordinatorError,
    Forbidden,
    InvalidRequest,
    Unauthenticated,
    Unreachable,
)
from coordinator.common.runtime.accounts import check_access, check_owner
from coordinator.common.runtime.data_format import check_format
from coordinator.common.runtime.files import make_private_directory, read_if_exists, write_durably
from coordinator.common.runtime.join_token import JOIN_TOKEN_VARIABLE
from coordinator.common.tls import certificates, credentials, tls
from coordinator.common.tls.certificates import CertificateFiles, Role
from coordinator.features.auth.enrolment.token import JOIN_PATH, JoinToken

STATE_FILE = "join.json"
JOIN_TIMEOUT_S = 20.0
"""How long to retry while the masters are unreachable or have no leader."""
REQUEST_TIMEOUT_S = 5.0
RETRY_S = 0.5
RESPONSE_BYTES_MAX = 1 << 16

_log = logging.getLogger(__name__)


@dataclass
class _Saved:
    """What a worker needs to restart without a token, even while the masters are down."""

    node_id: str
    token_id: str = ""
    ca_hash: str = ""
    grpc_addresses: list[str] = field(default_factory=list)
    toml: str = field(default="", repr=False)

    def write(self, path: Path) -> None:
        write_durably(path, json.dumps(asdict(self)).encode())


def join_cluster(
    addresses: str, token_text: str, node_id: str, directory: Path, *, environment: Mapping[str, str] = os.environ
) -> ClusterConfig:
    """Enrol a worker if necessary, and return its configuration with environment overrides.

    Args:
        addresses: The HTTP addresses of one or more masters, separated by commas.
        token_text: May be empty or expired if the worker has joined from `directory` before.

    Raises:
        CoordinatorError, OSError: With a one-line message.
    """
    worker_settings(ClusterConfig(), node_id)  # Validates the id, which is used in file names.
    masters = _split_addresses(addresses)
    token = JoinToken.decode(token_text) if token_text else None
    directory = directory.expanduser().absolute()
    data_directory = directory / "data"
    check_owner(directory / STATE_FILE)
    check_access({directory: [STATE_FILE]})
    check_format(data_directory / node_id)
    path, files = directory / STATE_FILE, certificates.leaf_files(directory / "certificates", Role.WORKER, node_id)
    saved = _read_saved(path, node_id)
    if token is None and not saved.token_id:
        advice = "create one with `clusterctl nodes tokens create`"
        raise InvalidRequest(f"the first join needs a token in {JOIN_TOKEN_VARIABLE} or --token; {advice}")
    if token is not None and token.id != saved.token_id:
        if files.ca.exists() and not _is_pinned(files.ca, token):
            raise InvalidRequest(f"{directory} belongs to a cluster with another CA; check the token and --dir")
        try:
            saved.grpc_addresses = _enrol(masters, token, node_id, files)
            saved.token_id, saved.ca_hash = token.id, token.ca_hash.hex()
            saved.write(path)
        except CoordinatorError as error:
            if not saved.token_id:
                raise
            _log.warning("%s; using the existing certificate", error)
    identity = credentials.load(files, identifier=node_id) if saved.ca_hash else None
    try:
        timeout_s = 0 if saved.toml else JOIN_TIMEOUT_S
        ask = partial(_call, "GetWorkerConfig", GetWorkerConfigRequest(node_id=node_id), identity)
        saved.toml = _ask_any(saved.grpc_addresses, ask, timeout_s).toml
    except Unreachable as error:
        if not saved.toml:
            raise
        _log.warning("%s; using the saved configuration", error)
    config = parse(saved.toml, "the masters' configuration", environment=environment)
    saved.grpc_addresses = [master.grpc_address for master in config.masters]
    if saved != _read_saved(path, node_id):  # A full disk must not prevent a restart.
        saved.write(path)
    security = replace(config.security, directory=str(files.ca.parent))
    return replace(config, data_directory=str(data_directory), security=security)


def join_as_master(addresses: str, token_text: str, node_id: str, directory: Path) -> ClusterConfig:
    """Enrol a machine's worker, save the CA's key, and return the masters' configuration. Raises as `join_cluster`."""
    config = join_cluster(addresses, token_text, node_id, directory)
    identity = credentials.daemon_credentials(config, Role.WORKER, node_id)
    ask = partial(_call, "ExportMasterFiles", ExportMasterFilesRequest(), identity)
    files = _ask_any([master.grpc_address for master in config.masters], ask, JOIN_TIMEOUT_S)
    write_durably(certificates.ca_files(Path(config.security.directory))[1], files.ca_key)
    return parse(files.toml, "the masters' configuration")


def verify_response(response: JoinResponse, request: JoinRequest, ca_hash: bytes) -> tuple[bytes, bytes]:
    """Return (CA certificate, worker certificate) as PEM. Raises Unauthenticated unless the pinned CA issued it."""
    try:
        ca, leaf = map(x509.load_pem_x509_certificate, (response.ca_certificate, response.certificate))
        if ca.fingerprint(SHA256()) == ca_hash:
            leaf.verify_directly_issued_by(ca)
            if leaf.public_key() == certificates.requested_key(request.signing_request):
                # Encode them again, or a second CA appended to the PEM text would be trusted too.
                return ca.public_bytes(Encoding.PEM), leaf.public_bytes(Encoding.PEM)
    except ValueError, TypeError, InvalidSignature:
        pass
    raise Unauthenticated("the response is not from the CA that the join token pins; check the address and the token")


def _is_pinned(bundle: Path, token: JoinToken) -> bool:
    certificates.describe(bundle)  # Explains an invalid file.
    return any(ca.fingerprint(SHA256()) == token.ca_hash for ca in x509.load_pem_x509_certificates(bundle.read_bytes()))


def _split_addresses(text: str) -> list[str]:
    addresses = [address.strip().removeprefix("http://").rstrip("/") for address in text.split(",")]
    for address in addresses:
        if problem := check_address(address):
            raise InvalidRequest(f"--join {address[:50]!r} {problem}")
    return addresses


def _read_saved(path: Path, node_id: str) -> _Saved:
    content = read_if_exists(path)
    try:
        saved = _Saved(node_id) if content is None else _Saved(**json.loads(content))
    except ValueError, TypeError:
        raise ConfigError([f"{path}: is corrupt; delete it and join with a new token"]) from None
    if saved.node_id != node_id:
        raise InvalidRequest(f"{path.parent} belongs to worker {saved.node_id}; check --id and --dir")
    return saved


def _enrol(masters: Sequence[str], token: JoinToken, node_id: str, files: CertificateFiles) -> list[str]:
    """Obtain and save a certificate, and return the masters' gRPC addresses."""
    make_private_directory(files.key.parent)
    request = token.sign(node_id, certificates.create_signing_request(files.key))
    response = _ask_any(masters, partial(_post_join, request), JOIN_TIMEOUT_S)
    if token.ca_hash:
        ca, certificate = verify_response(response, request, token.ca_hash)
        write_durably(files.ca, ca)
        write_durably(files.certificate, certificate)
    return list(response.grpc_addresses)


def _ask_any[T](addresses: Sequence[str], ask: Callable[[str], T], timeout_s: float) -> T:
    """Return the first answer. Retry until the timeout unless a master refuses."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        errors: list[CoordinatorError] = []
        for address in addresses:
            try:
                return ask(address)
            except CoordinatorError as error:  # The next master may have the CA key, or newer state.
                errors.append(error)
        if refusal := next((each for each in errors if not isinstance(each, Unreachable)), None):
            raise refusal
        if time.monotonic() >= deadline_s:
            raise Unreachable(f"no master is available: {'; '.join(map(str, errors))}")
        time.sleep(RETRY_S)


def _post_join(request: JoinRequest, address: str) -> JoinResponse:
    advice = "--join needs a master's http_address"
    try:
        with closing(http.client.HTTPConnection(*split_address(address), timeout=REQUEST_TIMEOUT_S)) as connection:
            connection.request("POST", JOIN_PATH, request.SerializeToString())
            with connection.getresponse() as reply:
                status, body = reply.status, reply.read(RESPONSE_BYTES_MAX)
        if status == http.client.OK and (response := JoinResponse.FromString(body)).grpc_addresses:
            return response
    except (OSError, http.client.HTTPException, DecodeError) as error:
        raise Unreachable(f"{address}: {getattr(error, 'strerror', '') or 'no valid response'} ({advice})") from None
    message = "".join(filter(str.isprintable, body[:300].decode(errors="replace")))
    if status == http.client.SERVICE_UNAVAILABLE:
        raise Unreachable(f"{address}: {message}")
    if status == http.client.FORBIDDEN:
        raise Forbidden(f"{address} refused the join: {message}")
    raise InvalidRequest(f"{address} does not accept joins (HTTP {status}); {advice}")


def _call(method: str, request: object, identity: credentials.Credentials | None, address: str) -> Any:
    options: list[tuple[str, Any]] = [("grpc.enable_http_proxy", 0)]
    if identity is None:
        channel = grpc.insecure_channel(address, options)
    else:
        options += tls.channel_options(identity.identity.cluster, Role.MASTER)
        channel = grpc.secure_channel(address, identity.for_channel(), options)
    with channel:
        try:
            return getattr(EnrolmentServiceStub(channel), method)(request, timeout=REQUEST_TIMEOUT_S)
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.PERMISSION_DENIED:
                raise Forbidden(f"{address}: {error.details()}") from None
            advice = "this machine must reach the masters' grpc_address too"
            raise Unreachable(f"{address}: {error.details()} ({advice})") from None
