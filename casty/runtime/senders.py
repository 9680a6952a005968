"""Identifies the actor that sends a message, for the rules that order other events after its messages."""

from __future__ import annotations

from contextvars import ContextVar

current_actor: ContextVar[tuple[str, ...]] = ContextVar("casty_actor", default=())
"""The addresses of the actor to which the current task belongs, of its parent, and so on."""
