"""Sekali's tests. ``README.md`` says what each folder is for."""
