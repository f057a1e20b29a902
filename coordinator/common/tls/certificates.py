"""The cluster's certificate authority (CA) and the leaf certificates of daemons and clients.

A leaf identifies its holder with the subject alternative name `coordinator://CLUSTER/ROLE/ID`. Server certificates also
have two DNS names that no public CA issues: `ID.ROLE.CLUSTER.coordinator` and `ROLE.CLUSTER.coordinator`. Clients
verify the first to reach a specific peer, and the second to reach any daemon of a role. Addresses are never verified,
so they can change without new certificates. An instance lacks the name of the worker role, so it cannot pose as a shard
worker. A shard worker has the name of the instance role too, so that a proxy can verify all gateways by one name.

The CA certificate has the URI `coordinator://CLUSTER` and signs only for that cluster. Keys use the P-256 curve.
Private keys are written with mode 0600 and never appear in messages or logs.

During a rotation, authority.crt is a bundle of two CAs. The first one signs with authority.key, and the key of the
incoming one waits in authority-next.key.
"""

from __future__ import annotations

import datetime
import enum
import hashlib
import os
import re
import secrets
import sys
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.model.errors import ConfigError, InvalidRequest
from coordinator.common.model.options import check_id
from coordinator.common.runtime.accounts import find_other_owner
from coordinator.common.runtime.files import PRIVATE_FILE_MODE, replace_file, sync_file, touch_private
from coordinator.common.tls.constraints import URI_PREFIX, decode_constraints, encode_constraints, validate_constraints

SCHEME = "coordinator"
CA_NAME = "authority"
NEXT_CA_KEY = "authority-next.key"
ENROLLED = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, "enrolled")
"""In a subject, marks a certificate from a join token. It is valid only while its key is enrolled."""
CA_DAYS = 3_650
LEAF_DAYS = 825
RENEWAL_WINDOW = datetime.timedelta(days=30)
"""A certificate that expires within this period should be renewed."""
CLOCK_SKEW = datetime.timedelta(minutes=5)
"""Certificates are backdated by this much, so that a machine with a slow clock accepts them."""


class Role(enum.Enum):
    """The role of a certificate's holder, which determines the allowed calls."""

    MASTER = "master"
    WORKER = "worker"
    """A worker that holds shards and runs cron jobs. It is trusted with all user data."""
    INSTANCE = "instance"
    """A stateless worker. It reaches a user's data only with a grant."""
    OPERATOR = "operator"
    """An administrator, who may change the cluster and read run output."""
    READER = "reader"
    """Read-only access that excludes secrets, run output and the contents of user state."""
    SERVICE = "service"
    """An application that reads and writes user state and submits work."""


WORKER_ROLES = (Role.WORKER, Role.INSTANCE)
"""These share their ids, revocations and file names."""
DAEMON_ROLES = (Role.MASTER, *WORKER_ROLES)


def id_space(role: Role) -> Role:
    """Return the role under which a holder's id is known. An instance is a kind of worker."""
    return Role.WORKER if role is Role.INSTANCE else role


@dataclass(frozen=True, slots=True)
class Identity:
    """The holder named in a certificate."""

    cluster: str
    role: Role
    id: str

    @property
    def uri(self) -> str:
        """The subject alternative name that encodes this identity."""
        return f"{SCHEME}://{quote(self.cluster, safe='')}/{self.role.value}/{quote(self.id, safe='')}"


def parse_identity(uri: str) -> Identity | None:
    """Parse an identity URI. Return None if it is not one."""
    try:
        parts = urlsplit(uri)
        _, role, identifier = parts.path.split("/")
        identity = Identity(unquote(parts.netloc), Role(role), unquote(identifier))
    except ValueError:
        return None
    # Accept only the canonical encoding, so that each identity has exactly one URI.
    return identity if identity.uri == uri and identity.cluster and identity.id else None


_PLAIN_LABEL = re.compile(r"(?!h-)[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


def _dns_label(text: str) -> str:
    # A DNS label has at most 63 characters, excludes '_' and '.', and ignores case. Hash other names so that they stay
    # distinct.
    return text if _PLAIN_LABEL.fullmatch(text) else "h-" + hashlib.sha256(text.encode()).hexdigest()[:40]


def role_dns_name(cluster: str, role: Role) -> str:
    """Return the DNS name shared by all server certificates of a role."""
    return f"{role.value}.{_dns_label(cluster)}.{SCHEME}"


def id_dns_name(identity: Identity) -> str:
    """Return the DNS name unique to one daemon's certificate."""
    return f"{_dns_label(identity.id)}.{role_dns_name(identity.cluster, id_space(identity.role))}"


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The paths of a CA certificate, a leaf certificate and its private key."""

    ca: Path
    certificate: Path
    key: Path


def leaf_files(directory: Path, role: Role, identifier: str) -> CertificateFiles:
    """Return the paths for one identity in a certificate directory."""
    name = f"{id_space(role).value}-{identifier}"
    return CertificateFiles(ca_files(directory)[0], directory / f"{name}.crt", directory / f"{name}.key")


def ca_files(directory: Path) -> tuple[Path, Path]:
    """Return the paths of the CA's (certificate, key)."""
    return directory / f"{CA_NAME}.crt", directory / f"{CA_NAME}.key"


def create_ca(directory: Path, cluster: str, now: datetime.datetime) -> Path:
    """Create a CA and return its certificate's path. Raises InvalidRequest if one already exists."""
    _check_name("cluster", cluster)
    certificate_path, key_path = ca_files(directory)
    if certificate_path.exists() or key_path.exists():
        raise InvalidRequest(f"a CA already exists in {directory}; use it, or choose another directory")
    directory.mkdir(parents=True, exist_ok=True)
    write_public(certificate_path, _generate_ca(key_path, cluster, f"{cluster} authority"[:64], now))
    return certificate_path


def create_next_ca(directory: Path, cluster: str, now: datetime.datetime) -> bytes:
    """Save the key of a CA that will replace the current one, and return its certificate as PEM."""
    # The order of two CAs' issue times tells how far a rotation has progressed, so it must not depend on clocks.
    now = max(now, describe(ca_files(directory)[0]).valid_from + CLOCK_SKEW + datetime.timedelta(seconds=1))
    # TLS libraries look up an issuer by name, so the names must differ.
    return _generate_ca(directory / NEXT_CA_KEY, cluster, f"{cluster[:40]} authority {secrets.token_hex(4)}", now)


def _generate_ca(key_path: Path, cluster: str, common_name: str, now: datetime.datetime) -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    builder = _builder(name, name, key.public_key(), now, now + datetime.timedelta(days=CA_DAYS))
    usage = _key_usage(signs_certificates=True)
    certificate = (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(_cluster_uri(cluster))]), False)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    _write_key(key_path, key)
    return certificate.public_bytes(serialization.Encoding.PEM)


def split_bundle(bundle: bytes) -> list[bytes]:
    """Split PEM text into certificates, dropping everything else. Raises ValueError if it has none."""
    return [ca.public_bytes(serialization.Encoding.PEM) for ca in x509.load_pem_x509_certificates(bundle)]


def check_bundle(bundle: bytes, cluster: str) -> None:
    """Raise InvalidRequest unless the PEM text consists of one or two CAs for the cluster."""
    with suppress(ValueError, x509.InvalidVersion):
        cas = x509.load_pem_x509_certificates(bundle)
        if len(cas) <= 2 and b"".join(split_bundle(bundle)) == bundle and {*map(_ca_cluster, cas)} == {cluster}:
            return
    raise InvalidRequest(f"invalid trust bundle; send one or two CA certificates of cluster {cluster!r} as PEM")


def install_bundle(directory: Path, bundle: bytes) -> None:
    """Update authority.crt, and replace authority.key once the next CA has become the signer. Idempotent."""
    path, key_path = ca_files(directory)
    if path.read_bytes() != bundle:
        write_public(path, bundle)
    with suppress(ConfigError, FileNotFoundError):  # There is no next key, or another process has just moved it.
        if _load_key(directory / NEXT_CA_KEY).public_key() == x509.load_pem_x509_certificate(bundle).public_key():
            replace_file(directory / NEXT_CA_KEY, key_path)


def install_next_key(directory: Path, pem: bytes) -> None:
    """Save the next CA's key if the directory has the current one. Raises InvalidRequest for any other key."""
    path, key_path = ca_files(directory)
    with suppress(ValueError, TypeError, UnsupportedAlgorithm):
        key = serialization.load_pem_private_key(pem, password=None)
        if any(ca.public_key() == key.public_key() for ca in x509.load_pem_x509_certificates(path.read_bytes())):
            if key_path.exists():
                _write(directory / NEXT_CA_KEY, pem, PRIVATE_FILE_MODE)
            return
    raise InvalidRequest("the key does not belong to a trusted CA; use `clusterctl certs rotate start`")


def issue(
    directory: Path,
    identity: Identity,
    now: datetime.datetime,
    days: int = LEAF_DAYS,
    to: Path | None = None,
    *,
    constraints: WorkerConstraints | None = None,
) -> CertificateFiles:
    """Issue a leaf certificate signed by the CA in `directory`, replacing any earlier one for `identity`.

    The files go to `directory`, or to `to` along with a copy of the CA certificate. The leaf expires no later than the
    CA. Raises InvalidRequest for an invalid name, and ConfigError if the CA is missing, expired or for another cluster.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    ca, certificate = sign(directory, identity, key.public_key(), now, days, constraints=constraints)
    target = to or directory
    target.mkdir(parents=True, exist_ok=True)
    files = leaf_files(target, identity.role, identity.id)
    if target.resolve() != directory.resolve():
        _write(files.ca, ca, 0o644)
    _write_key(files.key, key)
    _write(files.certificate, certificate, 0o644)
    return files


def sign(
    directory: Path,
    identity: Identity,
    key: ec.EllipticCurvePublicKey,
    now: datetime.datetime,
    days: int = LEAF_DAYS,
    *,
    is_enrolled: bool = False,
    constraints: WorkerConstraints | None = None,
) -> tuple[bytes, bytes]:
    """Certify a public key, and return (trust bundle, leaf certificate) as PEM. Raises the errors of `issue`."""
    _check_name("id", identity.id)
    ca, ca_key = _load_ca(directory, identity.role)
    ca_expiry = ca.not_valid_after_utc
    if _ca_cluster(ca) != identity.cluster:
        path, signs_for = ca_files(directory)[0], _ca_cluster(ca)
        raise ConfigError([f"{path}: belongs to cluster {signs_for!r}; use the CA of {identity.cluster!r}"])
    if ca_expiry <= now:
        path = ca_files(directory)[0]
        raise ConfigError([f"{path}: expired on {ca_expiry:%Y-%m-%d}; create a new CA and reissue all certificates"])
    until = min(now + datetime.timedelta(days=days), ca_expiry)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{identity.role.value} {identity.id}"[:64])])
    if is_enrolled:
        subject = x509.Name([ENROLLED, *subject])
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if constraints is not None:
        validate_constraints(constraints)
        names.append(x509.UniformResourceIdentifier(encode_constraints(constraints)))
    if identity.role is Role.WORKER:
        names.append(x509.DNSName(role_dns_name(identity.cluster, Role.INSTANCE)))
    if identity.role in DAEMON_ROLES:
        names += [x509.DNSName(id_dns_name(identity)), x509.DNSName(role_dns_name(identity.cluster, identity.role))]
        # For standard tools such as grpcurl and curl, which verify the address that they connect to.
        names += [x509.DNSName("localhost"), *(x509.IPAddress(ip_address(ip)) for ip in ("127.0.0.1", "::1"))]
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    certificate = (
        _builder(subject, ca.subject, key, now, until)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    return _read_bundle(directory), certificate.public_bytes(serialization.Encoding.PEM)


def renew(directory: Path, leaf: x509.Certificate, now: datetime.datetime) -> tuple[bytes, bytes]:
    """Sign a certificate again, and return (trust bundle, leaf certificate) as PEM. Raises ConfigError.

    The key, names and issue time stay the same, so a renewal cannot escape a concurrent revocation. Only a daemon's
    lifetime is extended; a client's access ends when its issuer intended.
    """
    identity = certificate_identity(leaf)
    assert identity is not None
    ca, ca_key = _load_ca(directory, identity.role)
    until = now + datetime.timedelta(days=LEAF_DAYS) if identity.role in DAEMON_ROLES else leaf.not_valid_after_utc
    issued = datetime.datetime.fromtimestamp(issued_ms(leaf) / 1_000, datetime.UTC)
    builder = _builder(leaf.subject, ca.subject, leaf.public_key(), issued, min(until, ca.not_valid_after_utc))
    for extension in leaf.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName | x509.ExtendedKeyUsage | x509.SubjectKeyIdentifier):
            builder = builder.add_extension(extension.value, extension.critical)
    certificate = (
        builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    return _read_bundle(directory), certificate.public_bytes(serialization.Encoding.PEM)


def issued_ms(certificate: x509.Certificate) -> int:
    """Return when a certificate was first issued, in Unix milliseconds."""
    return int((certificate.not_valid_before_utc + CLOCK_SKEW).timestamp()) * 1_000 + certificate.serial_number % 1_000


def is_issued_by(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    """Return whether a certificate has a valid signature from the CA."""
    try:
        certificate.verify_directly_issued_by(ca)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def create_signing_request(key_path: Path) -> bytes:
    """Return a PEM certificate signing request for a private key, which is generated if the file does not exist."""
    if not key_path.exists():
        _write_key(key_path, ec.generate_private_key(ec.SECP256R1()))
    request = x509.CertificateSigningRequestBuilder(x509.Name([])).sign(_load_key(key_path), hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM)


def requested_key(signing_request: bytes) -> ec.EllipticCurvePublicKey:
    """Verify a PEM certificate signing request and return its key, ignoring its names. Raises InvalidRequest."""
    with suppress(ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        request = x509.load_pem_x509_csr(signing_request)
        key = request.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == "secp256r1" and request.is_signature_valid:
            return key
    raise InvalidRequest("invalid certificate signing request; send one in PEM format, signed with a P-256 key")


def key_hash(key: CertificatePublicKeyTypes) -> bytes:
    """Return the SHA-256 digest of a public key."""
    encoded = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).digest()


def ca_cluster(directory: Path) -> str:
    """Return the cluster name of the CA in `directory`. Raises ConfigError if there is no CA."""
    path = ca_files(directory)[0]
    if not path.exists():
        raise ConfigError([f"{path}: CA not found; create one with `clusterctl certs init`"])
    return _ca_cluster(_load_certificate(path))


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """The certificate details that `clusterctl certs show` prints."""

    identity: Identity | None
    """None for a CA or a third-party certificate."""
    cluster: str
    """Empty for a third-party certificate."""
    subject: str
    issuer: str
    valid_from: datetime.datetime
    valid_until: datetime.datetime
    fingerprint_sha256: str
    is_ca: bool

    def expires_soon(self, now: datetime.datetime) -> bool:
        """Return whether the certificate should be renewed."""
        return self.valid_until - now < RENEWAL_WINDOW


def describe(path: Path) -> CertificateInfo:
    """Read a certificate's details. Raises ConfigError if the file is unreadable or invalid."""
    certificate = _load_certificate(path)
    identity = certificate_identity(certificate)
    return CertificateInfo(
        identity=identity,
        cluster=identity.cluster if identity is not None else _ca_cluster(certificate),
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        valid_from=certificate.not_valid_before_utc,
        valid_until=certificate.not_valid_after_utc,
        fingerprint_sha256=certificate.fingerprint(hashes.SHA256()).hex(),
        is_ca=_is_ca(certificate),
    )


def certificate_identity(certificate: x509.Certificate) -> Identity | None:
    """Return the identity in a certificate, or None unless it has exactly one."""
    identities = [identity for uri in _uris(certificate) if (identity := parse_identity(uri)) is not None]
    # Reject a certificate with several identities, which would let its holder choose.
    return identities[0] if len(identities) == 1 else None


def certificate_constraints(certificate: x509.Certificate) -> WorkerConstraints | None:
    """Return a certificate's constraints, or None if it sets none. An instance without any gets the defaults."""
    identity = certificate_identity(certificate)
    is_instance = identity is not None and identity.role is Role.INSTANCE
    uri = next((uri for uri in _uris(certificate) if uri.startswith(URI_PREFIX)), "")
    if not uri and not is_instance:
        return None
    constraints = decode_constraints(uri) if uri else WorkerConstraints()
    constraints.holds_shards, constraints.weight = not is_instance, constraints.weight or 1.0
    return constraints


def _uris(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def _is_ca(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound, ValueError:
        return False


def _cluster_uri(cluster: str) -> str:
    return f"{SCHEME}://{quote(cluster, safe='')}"


def _ca_cluster(certificate: x509.Certificate) -> str:
    """Return the cluster that a CA signs for, or "" for any other certificate."""
    prefix = f"{SCHEME}://"
    clusters = [unquote(uri.removeprefix(prefix)) for uri in _uris(certificate) if uri.startswith(prefix)]
    return clusters[0] if len(clusters) == 1 and _is_ca(certificate) else ""


def _check_name(what: str, value: str) -> None:
    # The name is also used in file names.
    if advice := check_id(value):
        raise InvalidRequest(f"{value!r} cannot be the {what} of a certificate; {advice}")


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: CertificatePublicKeyTypes,
    now: datetime.datetime,
    until: datetime.datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        # X.509 times have whole seconds. The milliseconds tell a replacement from the certificate just revoked.
        .serial_number(secrets.randbits(144) * 1_000 + now.microsecond // 1_000)
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(until)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _load_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except FileNotFoundError:
        raise ConfigError([f"{path}: no such certificate; create it with `clusterctl certs issue`"]) from None
    except OSError as error:
        raise ConfigError([f"{path}: cannot be read: {error.strerror}"]) from None
    except ValueError:
        raise ConfigError([f"{path}: not a certificate in PEM format"]) from None


def _read_bundle(directory: Path) -> bytes:
    return b"".join(split_bundle(ca_files(directory)[0].read_bytes()))


def _load_ca(directory: Path, role: Role) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    certificate_path, key_path = ca_files(directory)
    if not certificate_path.exists():
        raise ConfigError([f"{certificate_path}: CA not found; create one with `clusterctl certs init`"])
    certificate = _load_certificate(certificate_path)
    if role not in DAEMON_ROLES and (directory / NEXT_CA_KEY).exists():
        # Clients move to the next CA before the daemons do, so they need new files only once per rotation.
        key = _load_key(directory / NEXT_CA_KEY)
        incoming = x509.load_pem_x509_certificates(certificate_path.read_bytes())[-1]
        if key.public_key() == incoming.public_key():
            return incoming, key
    key = _load_key(key_path)
    if key.public_key() != certificate.public_key():
        raise ConfigError([f"{key_path}: does not match {certificate_path}; restore the matching pair"])
    return certificate, key


def _load_key(key_path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(key_path.read_bytes(), password=None)
    except FileNotFoundError:
        raise ConfigError([f"{key_path}: no such key; issue certificates on the machine that has the CA key"]) from None
    except OSError as error:
        raise ConfigError([f"{key_path}: cannot be read: {error.strerror}"]) from None
    except TypeError, ValueError:  # TypeError: the key is encrypted.
        raise ConfigError([f"{key_path}: not a private key in PEM format"]) from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError([f"{key_path}: not an elliptic-curve key; use the key from `clusterctl certs init`"])
    return key


def write_public(path: Path, pem: bytes) -> None:
    """Replace a certificate file atomically."""
    _write(path, pem, 0o644)


def _write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    data = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    _write(path, data, PRIVATE_FILE_MODE)


def _write(path: Path, data: bytes, mode: int) -> None:
    """Replace a file atomically. Its permissions never exceed `mode`, even briefly."""
    temporary = path.with_name(f".{os.getpid()}.{path.name}.new")  # Daemons can share a directory.
    temporary.unlink(missing_ok=True)
    if sys.platform == "win32" and mode == PRIVATE_FILE_MODE:
        touch_private(temporary, exist_ok=False)
        file = temporary.open("wb")
    else:
        # In one step, so that the directory's owner cannot slip in a link to a file of root's.
        file = open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode))
    with file:
        # Root is not refused here, because often only root can read the CA's key.
        owner = find_other_owner(path)
        if sys.platform != "win32" and owner:
            os.fchown(file.fileno(), owner.user_id, owner.group_id)
        file.write(data)
        file.flush()
        sync_file(file.fileno())
    replace_file(temporary, path)
