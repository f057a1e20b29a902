"""Read an operator's text files. The code is a layer lower, because the configuration needs it too."""

from coordinator.common.config.text_files import decode_text, read_text

__all__ = ["decode_text", "read_text"]
