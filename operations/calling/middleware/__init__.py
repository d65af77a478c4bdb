"""Middleware carries the caller's context, such as its tenant, to the worker.

Start with ``chain``, which calls the classes of ``SEKALI_MIDDLEWARE``.
"""
