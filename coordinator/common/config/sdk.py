"""The sections of cluster.toml that configure the services of a handler's `ctx`."""

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Annotated, Literal

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.toml import KeyPath
from coordinator.common.model.hosts import HostRule
from coordinator.common.model.options import (
    DAY_S,
    NO_NUL,
    PATH,
    URL_ADDRESS,
    URL_LOGIN,
    URL_PATH,
    Range,
    TableName,
    matches,
)

ResourceType = Literal["image", "media", "font", "stylesheet", "script"]
_ADVICE = "with a percent-encoded password"
API_URL = matches(
    rf"(https?://{URL_ADDRESS}(/[^\s?#]*)?)?",
    "is not valid; use an http:// or https:// URL without a password or a query",
)
_KEY_VARIABLE = matches(
    r"((?!CLUSTER__)[A-Za-z_]\w*)?", "is not valid; use the name of a variable that does not begin with CLUSTER__"
)
REDIS_URL = matches(rf"(rediss?://{URL_LOGIN}{URL_ADDRESS}{URL_PATH})?", f"is not valid; use a redis:// URL {_ADVICE}")
POSTGRES_URL = matches(
    rf"(postgres(ql)?://({URL_LOGIN}{URL_ADDRESS})?{URL_PATH})?", f"is not valid; use a postgresql:// URL {_ADVICE}"
)


def _check_hosts(hosts: tuple[str, ...], report: Report, path: KeyPath) -> None:
    for host in hosts:
        try:
            HostRule.parse(host)
        except ValueError:
            advice = 'use a name, address or network, such as "wiki.internal", "127.0.0.1:8080" or "10.1.0.0/16"'
            report.reject(path, f"contains {host!r}; {advice}")


@dataclass(frozen=True, slots=True)
class CacheSettings:
    """The tiers of ctx.cache: memory, then Redis if configured, then PostgreSQL or the worker's disk."""

    memory_entries_max: Annotated[int, Range(1, 10_000_000)] = 1_000
    """Entries in each handler process. A large value counts as one entry per 64 KiB."""
    memory_ttl_s: Annotated[float, Range(0.01, 366 * DAY_S)] = 60.0
    """Longest time that an entry stays in memory."""
    redis_url: Annotated[str, REDIS_URL] = field(default="", repr=False)
    """A redis:// or rediss:// URL; empty for no Redis tier. Needs the redis extra."""
    redis_ttl_s: Annotated[float, Range(0.01, 366 * DAY_S)] = 300.0
    """Longest time that an entry stays in Redis."""
    postgres_url: Annotated[str, POSTGRES_URL] = field(default="", repr=False)
    """A postgresql:// URL; empty to use the worker's disk instead. Needs the postgres extra."""
    persistent_ttl_s: Annotated[float, Range(0.01, 366 * DAY_S)] = 86_400.0
    """Longest time that an entry stays in PostgreSQL or on disk."""
    disk_bytes_max: Annotated[int, Range(1 << 20, 1 << 44)] = 1_073_741_824
    """Approximate size limit of each worker's disk tier. The oldest entries are evicted first."""


@dataclass(frozen=True, slots=True)
class BrowserSettings:
    """The Chromium pool of ctx.browser, one per handler process. Needs the browser extra."""

    executable: Annotated[str, PATH] = ""
    """Path of the browser. If empty, Chromium's headless shell is taken from PATH or from Playwright's downloads.
    A full Chrome connects to a link's host before the user has allowed it, so use one only for trusted sites."""
    browsers: Annotated[int, Range(1, 64)] = 1
    """Browsers to keep running."""
    tabs_max: Annotated[int, Range(1, 1000)] = 8
    """Pages open at once in each browser. Further callers wait. Pages that are opened inside another page's block are
    counted separately, with the same limit."""
    headless: bool = True
    """Run without windows. False is for debugging, and needs a display and a full Chrome or Chromium."""
    sandbox: bool = True
    """Sandbox Chromium. It is always off for root, and fails in some containers. Keep it for untrusted sites."""
    blocked_types: tuple[ResourceType, ...] = ("image", "media", "font")
    """Resource types that pages do not load. You can also block "stylesheet" and "script"."""
    blocked_hosts: tuple[str, ...] = (
        "doubleclick.net",
        "google-analytics.com",
        "googlesyndication.com",
    )
    """Advertising and tracking domains that pages do not load, including their subdomains."""
    allowed_hosts: tuple[str, ...] = ()
    """Private or local destinations that pages may reach, such as "wiki.internal", "127.0.0.1:8080" or "10.1.0.0/16".
    "*.wiki.internal" matches its subdomains. Without a port, every port is allowed."""
    downloads: bool = False
    """Let pages download files. They are deleted when the user's context closes."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Reject hosts that could never match."""
        _check_hosts(self.allowed_hosts, report, (*path, "allowed_hosts"))
        for host in self.blocked_hosts:
            if not re.fullmatch(r"[\w-]+(\.[\w-]+)*", host):
                report.reject((*path, "blocked_hosts"), f'contains {host!r}; use domains such as "example.com"')


@dataclass(frozen=True, slots=True)
class WorkspaceSettings:
    """The directory that `ctx.workspace()` keeps for each user."""

    bytes_max: Annotated[int, Range(1, 1 << 32)] = 536_870_912
    """Total size of one user's files, before compression. Keep it below a third of blobs.user_bytes_max."""
    files_max: Annotated[int, Range(1, 1_000_000)] = 50_000
    """Files, directories and links of one user."""
    cache_bytes_max: Annotated[int, Range(0, 1 << 44)] = 2_147_483_648
    """Size of the local copies that a machine keeps between tasks. They are also evicted when its disk is short of
    space. Each file counts as its size plus 16 KiB."""


@dataclass(frozen=True, slots=True)
class SandboxSettings:
    """The sandbox in which the programs of `ctx.workspace()` run. Needs Linux and bubblewrap."""

    enabled: bool = True
    """If false, programs run as ordinary subprocesses. They then have no limits, and can reach other users' files and
    any address."""
    memory_bytes_max: Annotated[int, Range(32 << 20, 1 << 44)] = 4_294_967_296
    """Memory of one user's programs on one worker, including their files in /tmp. When they exceed it, the largest
    program is killed. It is at most half of what a machine's handlers and sandboxes may use together."""
    residents_bytes_max: Annotated[int, Range(0, 1 << 44)] = 0
    """Memory that resident programs may reserve on one worker; 0 for half of its machine's or container's."""
    allowed_hosts: tuple[str, ...] = ()
    """Private or local destinations that programs may reach, such as "pypi.internal:443" or "10.1.0.0/16"."""
    read_only_paths: Annotated[tuple[str, ...], PATH] = ()
    """More software that programs can read, such as "/opt/node". They already have /usr and the worker's Python."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Reject hosts that could never match."""
        _check_hosts(self.allowed_hosts, report, (*path, "allowed_hosts"))


@dataclass(frozen=True, slots=True)
class PriceSettings:
    """The price of one model, in US dollars per million tokens. It overrides the table of the genai-prices package."""

    model: Annotated[str, NO_NUL]
    """The model's name as calls give it, without the provider's prefix, or as the provider reports it in replies."""
    input_usd_per_million: Annotated[float, Range(0, 1_000_000)]
    """Price of the prompt."""
    output_usd_per_million: Annotated[float, Range(0, 1_000_000)]
    """Price of the reply, including reasoning."""
    cached_usd_per_million: Annotated[float, Range(-1, 1_000_000)] = -1.0
    """Price of input that the provider read from its cache; -1 uses the normal input price."""
    cache_write_usd_per_million: Annotated[float, Range(-1, 1_000_000)] = -1.0
    """Price of input that the provider wrote to its cache; -1 uses the normal input price."""
    cache_write_1h_usd_per_million: Annotated[float, Range(-1, 1_000_000)] = -1.0
    """Price of input that Anthropic caches for an hour; -1 uses the price of other cache writes."""


@dataclass(frozen=True, slots=True)
class EndpointSettings:
    """A server with OpenAI's Chat Completions API, such as vLLM. Its models are called "NAME:MODEL"."""

    name: Annotated[str, TableName()]
    base_url: Annotated[str, API_URL] = field(repr=False)
    """The server's URL, such as "http://gpu.internal:8000/v1"."""
    api_key_variable: Annotated[str, _KEY_VARIABLE] = ""
    """The name of the environment variable that holds its key; empty if it needs none."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Reject an endpoint that no call could reach."""
        if not self.base_url:
            report.reject((*path, "base_url"), "is empty; give the server's address")
        if ":" in self.name:
            report.reject(path, "has a colon in its name; remove it")


@dataclass(frozen=True, slots=True)
class LlmSettings:
    """The models of ctx.llm. Needs the llm extra. For each provider's key, see tools/docs/agents/models.md."""

    model: Annotated[str, NO_NUL] = "gpt-6.1-terra"
    """The model of calls that do not name one. Begin it with a provider or an endpoint, as in "anthropic:NAME". A name
    without a prefix is sent to `base_url`, with the Responses API at OpenAI and Azure, and Chat Completions
    elsewhere."""
    fallback: tuple[str, ...] = ()
    """The models to try in turn when a call's own model fails, is rate-limited or has been retired."""
    base_url: Annotated[str, API_URL] = field(default="", repr=False)
    """An OpenAI-compatible server, such as "http://127.0.0.1:8080/v1"; empty uses OPENAI_BASE_URL, or else OpenAI."""
    api_key: Annotated[str, NO_NUL] = field(default="", repr=False)
    """The key for `base_url`. Set it with CLUSTER__LLM__API_KEY on each worker; empty uses OPENAI_API_KEY."""
    api_key_file: Annotated[str, PATH] = ""
    """A file to read the key from instead, relative to the configuration file. It is read for every call."""
    effort: Literal["auto", "", "none", "minimal", "low", "medium", "high", "xhigh", "max"] = "auto"
    """The reasoning effort of `model`; empty uses the provider's default. "auto" is normally "high" for OpenAI's
    reasoning models, and empty for others. Phone calls use no reasoning, or "low" if the model always reasons."""
    reply_tokens_max: Annotated[int, Range(0, 10_000_000)] = 0
    """The max_tokens of calls that do not set it. It includes reasoning tokens. 0 means 32,768 for a call with
    reasoning, and 4,096 for others."""
    history_tokens_max: Annotated[int, Range(1_000, 10_000_000)] = 32_000
    """A thread is summarized in the background when its history exceeds this, or half of the context window."""
    summary_model: Annotated[str, NO_NUL] = ""
    """The model that summarizes long threads. If empty, it is the model to which the thread's turn has sent them."""
    window_tokens: Annotated[int, Range(0, 100_000_000)] = 0
    """The context window of `model`; 0 looks it up by the model's name. Set it for a server of your own."""
    timeout_s: Annotated[float, Range(0.01, DAY_S)] = 540.0
    """Longest wait for a reply, or for the next piece of a streamed one."""
    batch_size: Annotated[int, Range(1, 1_000)] = 16
    """Most prompts that ctx.llm.complete sends in one request; 1 disables batching."""
    recorded_prompt_chars_max: Annotated[int, Range(0, 128_000)] = 64_000
    """How much of each call's prompt the task's journal keeps for debugging; 0 for none."""
    refuse_unattributed: bool = False
    """Refuse model calls that would escape quotas, such as those made outside a task, instead of counting them."""
    prices: tuple[PriceSettings, ...] = ()
    endpoints: tuple[EndpointSettings, ...] = ()

    def check(self, report: Report, path: KeyPath) -> None:
        """Reject a model with two prices."""
        for model, count in Counter(price.model for price in self.prices).items():
            if count > 1:
                report.reject((*path, "prices"), f"lists model {model!r} {count} times; keep one price")
