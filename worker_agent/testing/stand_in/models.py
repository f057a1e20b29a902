"""What a model's name says about its rules. A name that is no provider's gets none of the rules that vary. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass

Version = tuple[int, int]


@dataclass(frozen=True)
class OpenAiModel:
    """A model behind OpenAI's APIs. The defaults describe one on a compatible server, such as vLLM."""

    is_hosted: bool = False
    can_reason: bool = False
    reasons_by_default: bool = False
    needs_responses_for_tools: bool = False
    """Chat Completions refuses function tools while it reasons."""
    has_phases: bool = False
    bills_cache_writes: bool = False

    @classmethod
    def named(cls, name: str) -> OpenAiModel:
        """Look up a model."""
        if re.match(r"o\d", name):
            return cls(is_hosted=True, can_reason=True, reasons_by_default=True)
        version = _version(r"gpt-(\d+)(?:\.(\d+))?", name)
        if version is None:
            return cls()
        if version < (5, 0) or name.startswith("gpt-5-chat"):
            return cls(is_hosted=True)
        return cls(
            is_hosted=True,
            can_reason=True,
            reasons_by_default=version == (5, 0) or version >= (5, 5),
            needs_responses_for_tools=version >= (5, 4),
            has_phases=version >= (5, 4),
            bills_cache_writes=version >= (5, 6),
        )

    def reasons(self, effort: str | None) -> bool:
        """Return whether it reasons in a request with this effort."""
        return self.reasons_by_default if effort is None else effort != "none"


@dataclass(frozen=True)
class ClaudeModel:
    """A model behind Anthropic's API."""

    thinks_by_default: bool = False
    takes_adaptive_thinking: bool = True
    takes_thinking_budget: bool = True
    takes_sampling: bool = True
    takes_prefill: bool = True
    takes_forced_tools: bool = True
    binds_thinking: bool = True
    """A thinking block is valid only after the prompt that it was made for."""
    cached_tokens_min: int = 1_024

    @classmethod
    def named(cls, name: str) -> ClaudeModel:
        """Look up a model."""
        version = _version(r"claude-[a-z]+-(\d+)(?:-(\d)\b)?", name)
        if version is None:
            return cls()
        is_newest = version >= ((5, 1) if name.startswith(("claude-fable", "claude-mythos")) else (5, 5))
        has_long_minimum = name.startswith(("claude-haiku-4-5", "claude-opus-4-5", "claude-opus-4-6"))
        return cls(
            thinks_by_default=version >= (5, 0),
            takes_adaptive_thinking=version >= (4, 6),
            takes_thinking_budget=version < (4, 7),
            takes_sampling=version < (4, 7),
            takes_prefill=version < (4, 6),
            takes_forced_tools=not is_newest or name.startswith("claude-haiku"),
            binds_thinking=is_newest,
            cached_tokens_min=4_096 if has_long_minimum else 1_024,
        )


def gemini_needs_signatures(name: str) -> bool:
    """Return whether a model refuses a call of the current turn without its thought signature."""
    return not name.startswith(("gemini-1", "gemini-2"))


def _version(pattern: str, name: str) -> Version | None:
    found = re.match(pattern, name)
    return (int(found[1]), int(found[2] or 0)) if found else None
