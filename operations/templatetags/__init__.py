"""The template tags: ``sekali`` for a project's forms, and ``sekali_admin`` for the admin."""
