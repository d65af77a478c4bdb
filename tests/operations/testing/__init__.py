"""The helpers for a project's tests."""
