"""Generate the Markdown reference of all configuration options from the settings classes and their docstrings."""

import ast
import dataclasses
import inspect
import itertools
import re
from collections.abc import Iterator
from fractions import Fraction
from typing import Any, get_args

from coordinator.common.config.schema import Option, list_options, name_field
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.config.toml import format_value
from coordinator.common.model.options import Range, StringMap

OPTION_REFERENCE = "tools/docs/reference/options.md"

_ROOT_LINK = "../" * OPTION_REFERENCE.count("/")

MAIN_OPTIONS = {
    "masters.ID": "Always. `clusterctl init` and `clusterctl serve` write these tables for you.",
    "cluster.name": "Before the first start, if you have several clusters.",
    "cluster.data_directory": "To keep the data on another disk.",
    "security.directory": "To keep the certificates elsewhere.",
    "discovery.backend": "To use Consul.",
    "discovery.consul.address": "When the Consul agent is not at its usual address.",
    "placement.replicas": "Before the first start, for a fixed number of replicas, or for more than three.",
    "state.min_in_sync": "To 2, with a fixed number of replicas, if no acknowledged write may depend on one disk.",
    "placement.shards": "Before the first start, if more than about eight workers will hold data.",
    "worker.app": "To run your application.",
    "worker.zone": "When workers are in several racks or zones that can fail separately.",
    "worker.grpc_address": "To give a worker a fixed port, as a firewall needs.",
    "worker.gateway_address": "To give HTTP callers a fixed port.",
    "worker.critical_address": "When the port 50 above the gateway's is taken.",
    "worker.gateway_tls": "Always, unless the gateway listens only on loopback.",
    "worker.gateway_origins": "When your web pages call the gateway directly.",
    "worker.hidden_paths": "When the workers' machines hold secrets that handlers must not read.",
    "sign_in": "When users should call with the tokens of your own sign-in service.",
    "llm.model": "To use another model by default.",
    "llm.fallback": "To keep answering while a provider is down.",
    "llm.base_url": "To send models without a provider's prefix to a server of your own.",
    "llm.api_key_file": "To keep the provider's key in a file, which you can replace without a restart.",
    "llm.endpoints.NAME": "To use several model servers of your own.",
    "llm.prices": "When a model's price is unknown, or yours is different.",
    "tasks.timeout_s": "When one step may take more than ten minutes.",
    "tasks.result_ttl_s": "When callers fetch results, or repeat submissions, more than a day later.",
    "tasks.pools.NAME.balancer": "To spread a pool's tasks by another algorithm.",
    "tasks.pools.NAME.reserved_slots": "To keep slots free for the most urgent tasks.",
    "tasks.sources.NAME": "To take tasks from Redis or RabbitMQ.",
    "cron.jobs": "To run a command or a task on a schedule.",
    "sandbox.allowed_hosts": "When an agent's programs need a private address, such as a package mirror.",
    "sandbox.read_only_paths": "When an agent's programs are installed outside /usr.",
    "browser.allowed_hosts": "When the browser needs a private address.",
    "blobs.url": "When users' files outgrow the workers' disks.",
    "cache.redis_url": "To share cached values between workers.",
    "backup.url": "Before production: there are no scheduled backups without it.",
    "backup.recipients": "Together with `backup.url`, to encrypt the backups.",
    "backup.interval_s": "When losing a day's writes is too much.",
    "backup.keep": "To keep more or fewer than seven backups.",
    "alerts.channels.NAME.url": "Before production: alerts reach nobody without it.",
    "scaling.pools.NAME.instances_min": "To keep instances ready, or to let an idle pool stop.",
    "scaling.pools.NAME.instances_max": "To autoscale a pool, up to what you will pay for.",
    "provisioner.kind": "When the autoscaler should start instances elsewhere than on the leader's machine.",
    "provisioner.image": "When it starts them with Kubernetes or Docker.",
    "logging.level": "To investigate a problem.",
}
"""The options, or whole tables, that people set, and when. The reference marks all others as tuning."""

_MAIN_TABLES = ("masters.ID", "sign_in", "llm.endpoints.NAME", "llm.prices", "tasks.sources.NAME", "cron.jobs")


def _link(name: str) -> str:
    """Link an entry of MAIN_OPTIONS to the section of its table."""
    table = name if name in _MAIN_TABLES else name.rpartition(".")[0]
    return f"[`{name}`](#{table.replace('.', '').lower()})"


_MAIN_ROWS = "\n".join(f"| {_link(name)} | {when} |" for name, when in MAIN_OPTIONS.items())

_INTRODUCTION = f"""\
# Configuration options

<!-- Generated from the settings classes by tools/generate. Do not edit. -->

In `cluster.toml`, only the masters are required, and most clusters change no options but these. Start from the
[example file]({_ROOT_LINK}cluster.toml), and validate your changes with `clusterctl config check FILE`.

| Option | Change it |
| --- | --- |
{_MAIN_ROWS}

The sections below list every other option under **Tuning**. Leave those at their defaults, unless a guide, an error
message or a measurement gives you a reason.

## Rules for all options

All daemons use the same file. Only what concerns one machine may differ, such as its directories, `[worker]`,
`[workers]`, `[logging]` and `[backup]`. `clusterctl status` warns if the masters differ in a shared option. The file is
read at startup. After a change, restart the masters one at a time, then the workers.

An environment variable `CLUSTER__SECTION__KEY` overrides the file, for example `CLUSTER__LOGGING__LEVEL=debug` or
`CLUSTER__WORKERS__W1__WEIGHT=2`. Write arrays and string tables as JSON. Jobs cannot be overridden. Variables can also
[replace the file]({_ROOT_LINK}tools/docs/deploy/configuration.md#without-a-file).

Option names include the unit: `_s` is seconds and `_ms` is milliseconds. Ranges include both ends. In a table name,
replace `ID`, `NAME` or `POOL` with a name of your choice.
"""

_TABLE_HEADER = ("| Option | Values | Default | Description |", "| --- | --- | --- | --- |")

_TYPE_NAMES = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    tuple[str, ...]: "array of strings",
    StringMap: "table of strings",
}

# Docstrings are plain text. These parts of them become links or code.
_MARKUP = re.compile(
    r"""
    (?P<verbatim>`[^`]+`)
    | (?P<path>\b(?:coordinator|worker_agent|tools)/[\w/.-]*\w)
    | '\{.*?\}' | \{.*?\} | "[^"]*"             # values
    | \[[\w.]+\]                                # tables
    | [a-z+]+://                                # URL schemes
    | \b[\w.]+[ ]=[ ][\d.]*\d                   # settings
    | \bctx(?:\.\w+)+                           # SDK attributes
    | [$@]?\b\w+(?:\.\w+)*_(?:\.?\w)*\*?        # options and variables
    """,
    re.VERBOSE,
)


def render_reference() -> str:
    """Return the text of the option reference.

    Raises:
        ValueError: An option has no docstring.
    """
    return _INTRODUCTION + "\n".join(_render_table(ClusterConfig, "")) + "\n"


def _render_table(cls: Any, path: str, defaults: Any = None, is_array: bool = False) -> Iterator[str]:
    """Yield the lines that describe a TOML table and its subtables."""
    yield from ("", f"## `[[{path}]]`" if is_array else f"## `[{path or 'cluster'}]`")
    if path:
        yield from ("", _to_markdown(cls.__doc__))
    table = path or "cluster"
    descriptions = _field_docstrings(cls)
    main_rows: list[str] = []
    tuning_rows: list[str] = []
    for option in list_options(cls):
        if option.table_class:
            continue
        if option.name not in descriptions:
            raise ValueError(f"{cls.__name__}.{option.name} has no docstring; add one for {OPTION_REFERENCE}")
        value = getattr(defaults, option.name, option.default)
        default = _describe_default(option, value)
        row = f"| `{option.key}` | {_describe_values(option)} | {default} | {_to_markdown(descriptions[option.name])} |"
        if table in _MAIN_TABLES or f"{table}.{option.key}" in MAIN_OPTIONS:
            main_rows.append(row)
        else:
            tuning_rows.append(row)
    if main_rows:
        yield from ("", *_TABLE_HEADER, *main_rows)
    if tuning_rows:
        yield from ("", "**Tuning**", "", *_TABLE_HEADER, *tuning_rows)
    for option in list_options(cls):
        if option.table_class:
            yield from _render_subtable(option, f"{path}.{option.key}".lstrip("."))


def _describe_default(option: Option, value: Any) -> str:
    if option.default_from:
        return f"depends on `{option.default_from.field}`"
    if value is dataclasses.MISSING:
        return "required"
    return "unset" if value is None else f"`{_format(option.dump(value))}`"


def _render_subtable(option: Option, path: str) -> Iterator[str]:
    if not option.is_array:
        yield from _render_table(option.table_class, path, option.default)
    elif not (key := name_field(option.table_class)):
        yield from _render_table(option.table_class, path, is_array=True)
    elif option.inherits:
        parent = f"[`[{option.inherits}]`](#{option.inherits})"
        yield from ("", f"## `[{path}.{key.upper()}]`", "")
        yield f"Accepts every option of {parent}. An option that is not set here has the value from that table."
    else:
        yield from _render_table(option.table_class, f"{path}.{key.upper()}")


def _field_docstrings(cls: type) -> dict[str, str]:
    (definition,) = ast.parse(inspect.getsource(cls)).body
    return {
        ast.unparse(field.target): ast.literal_eval(following.value)
        for field, following in itertools.pairwise(ast.iter_child_nodes(definition))
        if isinstance(field, ast.AnnAssign) and isinstance(following, ast.Expr)
    }


def _describe_values(option: Option) -> str:
    if option.choices:
        return ", ".join(f"`{format_value(choice)}`" for choice in option.choices)
    if option.is_array and option.type not in _TYPE_NAMES:
        element, _ = get_args(option.type)
        return "array of " + ", ".join(f"`{format_value(choice)}`" for choice in get_args(element))
    parts = [_TYPE_NAMES[option.type]]
    parts += [f"{_format(bounds.minimum)} to {_format(bounds.maximum)}" for bounds in option.find(Range)]
    for rule in option.comparisons:
        factor = "" if rule.factor == 1 else f"{Fraction(rule.factor).limit_denominator()} * "
        parts.append(f"{rule.relation} `{factor}{rule.other}`")
    return ", ".join(parts)


def _format(value: object) -> str:
    return f"{value:_}" if isinstance(value, int | float) and value >= 10_000 else format_value(value)


def _to_markdown(docstring: str) -> str:
    """Convert a docstring to one line of Markdown that fits in a table cell."""

    def mark_up(match: re.Match[str]) -> str:
        if match["path"]:
            return f"[{match[0]}]({_ROOT_LINK}{match[0]})"
        return match["verbatim"] or f"`{match[0]}`"

    return _MARKUP.sub(mark_up, " ".join(docstring.split())).replace("|", r"\|")
