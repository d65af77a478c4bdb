"""Runs ``manage.py dead_letters`` in the test's own process."""

from tests.lab import commands


def command(*arguments):
    return commands.command("sekali", "dead-letters", *arguments)
