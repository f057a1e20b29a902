"""Apply mounts and Landlock to this process. ../confinement/ decides what to protect."""
