"""Reads and changes schedules while the project runs."""

from operations.calling.schedules import Schedule, delete, get, pause, resume, run_now

__all__ = ["Schedule", "delete", "get", "pause", "resume", "run_now"]
