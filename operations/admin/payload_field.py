"""A form field for a JSON value."""

import json
from typing import Any

from django import forms
from django.forms.fields import InvalidJSONInput

from operations.kinds import drf
from sekali import lazy

_load = lazy.function("operations.http.json_parser:load")


class PayloadField(forms.JSONField):
    """JSON by the same rules as in a request of a client."""

    def to_python(self, value: Any) -> Any:
        """
        :raises forms.ValidationError: it is no JSON, or cannot be stored
        """
        try:
            read = super().to_python(value)
            _load(json.dumps({"value": read}).encode())
        except drf.ParseError as error:
            raise forms.ValidationError(str(error.detail)) from error
        except (ValueError, RecursionError) as error:  # thousands of digits, or of brackets
            raise forms.ValidationError(self.error_messages["invalid"]) from error
        return read

    def bound_data(self, data: Any, _initial: Any) -> Any:
        """Show again what was typed, and not what it means: no page can hold half a character."""
        return InvalidJSONInput(data or "")
