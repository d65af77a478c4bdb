"""The tags of ``{% load sekali %}``. Django imports this in every project, so it loads no view."""

from django import template
from django.utils.html import format_html

from sekali import lazy

register = template.Library()
_new_key = lazy.function("operations.idempotency.form_tokens:new_key")


@register.simple_tag(takes_context=True)
def idempotency_key(context: template.Context) -> str:
    """Render a hidden field with a new key, for ``@idempotent(field="idempotency_key")``.

    Reading the CSRF token gives a guest the cookie that tells her from other guests.
    """
    key = _new_key(str(context.get("csrf_token")))
    return format_html('<input type="hidden" name="idempotency_key" value="{}">', key)
