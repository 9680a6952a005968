"""Shares a member's event loop fairly between callers, timers and background work, in short time slices."""
