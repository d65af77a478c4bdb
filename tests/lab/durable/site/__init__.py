"""A project with ``make_durable()``, whose tasks a test and a real worker both know."""
