"""Middleware carries the caller's context, such as its tenant, to the worker."""
