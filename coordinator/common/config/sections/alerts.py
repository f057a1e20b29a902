"""The [alerts] section of cluster.toml."""

from dataclasses import dataclass, field, replace
from typing import Annotated

from coordinator.common.model.options import DAY_S, Range, TableName, matches

_URL = matches(r"(\w+://.+)?", 'is not an Apprise URL; use a form such as "slack://TOKEN_A/TOKEN_B/TOKEN_C"')


@dataclass(frozen=True, slots=True)
class ChannelSettings:
    """A destination for notifications. The built-in rules use the channels named slack, email and pagerduty."""

    name: Annotated[str, TableName()]
    url: Annotated[str, _URL] = field(default="", repr=False)
    """An Apprise URL; empty disables the channel. It is a secret, so prefer to set CLUSTER__ALERTS__CHANNELS__NAME__URL
    on every master."""


@dataclass(frozen=True, slots=True)
class AlertSettings:
    """Alert evaluation and delivery. Change the rules with `clusterctl alerts apply`."""

    interval_s: Annotated[float, Range(0.1, 60)] = 10.0
    """How often the leader evaluates the rules."""
    group_wait_s: Annotated[float, Range(0, 3600)] = 10.0
    """Delay a rule's first notification this long, so that alerts that fire together share one message."""
    group_interval_s: Annotated[float, Range(0, DAY_S)] = 300.0
    """Minimum time before a rule sends another notification, because its firing alerts have changed or are resolved. A
    critical alert for a new subject is sent sooner."""
    repeat_s: Annotated[float, Range(60, 365 * DAY_S)] = 14_400.0
    """Send a reminder this often while nothing changes."""
    channels: tuple[ChannelSettings, ...] = ()

    @property
    def urls(self) -> dict[str, str]:
        """The URLs of the enabled channels, by name."""
        return {channel.name: channel.url for channel in self.channels if channel.url}

    def without_secrets(self) -> AlertSettings:
        """Return a copy that keeps only the names of the enabled channels."""
        return replace(self, channels=tuple(map(ChannelSettings, self.urls)))
