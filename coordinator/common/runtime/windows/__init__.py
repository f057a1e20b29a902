"""Thin wrappers of the Windows API. Import the modules only on Windows. They raise OSError."""
