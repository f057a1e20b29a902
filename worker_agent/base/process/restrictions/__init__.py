"""Apply mounts, Landlock and seccomp to this process. ../confinement/ decides what to protect."""
