"""Exports or erases the data of a person. Start with ``personal_data``."""
