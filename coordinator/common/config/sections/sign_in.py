"""The [sign_in] section of cluster.toml."""

from dataclasses import dataclass
from typing import Annotated, Literal

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.toml import KeyPath
from coordinator.common.model.options import NAME, URL_ADDRESS, URL_PATH, matches
from coordinator.common.model.scope import TASK_NAMES_MAX

SECURE_URL = matches(
    rf"|(https://{URL_ADDRESS}|http://(localhost|127\.0\.0\.1|\[::1\])(:\d{{1,5}})?){URL_PATH}",
    "is not a secure URL; use https://, or http:// with localhost",
)
BASE_URL = matches(rf"|https?://{URL_ADDRESS}", 'is invalid; use "https://HOST" or "https://HOST:PORT", without a path')


@dataclass(frozen=True, slots=True)
class SignInSettings:
    """The application's own sign-in service, whose JWTs count as user tokens; see tools/docs/secure/tokens.md. Give
    every worker the same table."""

    issuer: Annotated[str, SECURE_URL] = ""
    """The exact `iss` claim of the service's tokens. If empty, no such tokens are accepted."""
    jwks_url: Annotated[str, SECURE_URL] = ""
    """The URL of the service's public keys. If empty, the URL is read from its OpenID Connect or OAuth metadata."""
    audiences: tuple[str, ...] = ()
    """A token's `audience_claim` must contain one of these values. Required."""
    audience_claim: Annotated[str, matches(".+", "is empty; name a claim")] = "aud"
    """The claim that says which app a token is for. If your issuer sets no `aud`, name another, such as `client_id`
    or `azp`. Users must not be able to choose its value."""
    user_claim: Annotated[str, matches(".+", "is empty; name a claim")] = "sub"
    """The claim that contains the user's id. Users must not be able to choose its value. An `email` counts only if
    `email_verified` is true."""
    tasks: Annotated[tuple[str, ...], NAME] = ()
    """The tasks and pipelines that signed-in users may submit and see. Required."""
    priority_max: Literal["", "P0", "P1", "P2", "P3", "P4", "P5", "P6"] = ""
    """The most urgent priority class in which signed-in users' tasks run. A user can never raise a task's own class."""
    allow_schedules: bool = False
    """Whether signed-in users may create schedules and delayed tasks. These still run, and cost money, after the user's
    token has expired. Handlers can always create them for a user."""
    gateway_url: Annotated[str, BASE_URL] = ""
    """The gateways' public address, as MCP clients know it. Set it if they are behind a proxy. If empty, the address is
    taken from each request."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Require the limits, because anyone may be able to get some token from the issuer."""
        if self.issuer and not self.audiences:
            problem = f"is empty; list the `{self.audience_claim}` claim of the tokens that are for this app"
            report.reject((*path, "audiences"), problem)
        if self.issuer and not 1 <= len(self.tasks) <= TASK_NAMES_MAX:
            report.reject((*path, "tasks"), f"must list the 1 to {TASK_NAMES_MAX} tasks that users may submit")
