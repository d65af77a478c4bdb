"""What processes report about their work: logs, traces and metrics, without secrets.

Start with ``logs``. ``traces`` reports to ``sentry`` and ``open_telemetry``, ``metrics`` names the
metrics, and ``redaction`` hides secrets in any text. Add a new kind of secret to
``secret_patterns``.
"""
