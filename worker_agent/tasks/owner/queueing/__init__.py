"""Where a task that is not running waits, and in which order serial tasks run."""
