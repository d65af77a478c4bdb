"""Hides secrets on the error pages that Django shows with ``DEBUG``."""

from typing import Any

from django.views.debug import SafeExceptionReporterFilter

from operations.observability.redaction import redact_value


class RedactingFilter(SafeExceptionReporterFilter):
    """Hides passwords inside the addresses of servers. Django hides settings by name only."""

    def cleanse_setting(self, key: str | int, value: Any) -> Any:
        if key == "SEKALI_NOTIFY":  # any part of these URLs may be a token
            return self.cleansed_substitute
        return redact_value(super().cleanse_setting(key, value))
