"""What the tracer counts for one attempt."""

import time

Report = tuple[float, int, int, str, bool]
"""CPU seconds, disk bytes, network bytes, the problem, and whether the attempt has processes."""


class UnmeasurableError(Exception):
    """A program did something that would hide its use. The message follows "a program"."""


class Use:
    """The use of an attempt's programs since the last report."""

    def __init__(self) -> None:
        self.cpu_s = 0.0
        self.disk_bytes = self.network_bytes = 0
        self.problem = ""
        """The rule that they have broken."""
        self.active_at_s = time.monotonic()
        """When they last had a process or a connection."""
        self.served_s = 0.0
        """The attempt with the lowest value has the tracer's next turn."""
        self.has_used_datagrams = False

    def take(self, is_running: bool) -> Report:
        """Return the report, and start again."""
        report = self.cpu_s, self.disk_bytes, self.network_bytes, self.problem, is_running
        self.cpu_s, self.disk_bytes, self.network_bytes, self.problem = 0.0, 0, 0, ""
        return report
