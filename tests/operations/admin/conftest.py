"""People in the admin."""

from tests.lab.staff import chief, staff

__all__ = ["chief", "staff"]
