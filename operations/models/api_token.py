"""Bearer tokens, of which only the digest is stored."""

import hashlib
from typing import ClassVar

from django.conf import settings
from django.db import models

from operations.models.user_field import UserField
from sekali.pinned_model import PinnedModel


def digest(token: str) -> str:
    """Return a token's SHA-256. Tokens are long and random, so they need no salt or stretching."""
    return hashlib.sha256(token.encode()).hexdigest()


class ApiToken(PinnedModel):
    """A token of a user. The token itself is shown once, when it is made."""

    user = UserField(
        settings.AUTH_USER_MODEL, on_delete=models.CASCADE, related_name="sekali_api_tokens"
    )
    name = models.CharField(max_length=100)
    #: NULL means that the tenant is unknown.
    tenant = models.TextField(  # noqa: DJ001
        null=True, help_text="Where it was issued. Empty: outside a tenant."
    )
    digest = models.CharField(max_length=64, unique=True)
    created_at = models.DateTimeField()
    expires_at = models.DateTimeField()
    revoked_at = models.DateTimeField(null=True, blank=True)

    class Meta(PinnedModel.Meta):
        ordering: ClassVar = ["-created_at"]

    def __str__(self) -> str:
        return f"{self.name} of {self.user_id}"
