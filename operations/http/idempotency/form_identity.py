"""Computes the id that a form's submission shares with its duplicates.

A browser sends no header with an idempotency key. But Django masks the CSRF token anew for each
page, so the token, the URL and the content identify one submission, and no template has to change.
A key in the view's ``field`` takes the place of the token.
"""

import hashlib
import uuid
from collections.abc import Callable
from typing import NamedTuple

from django.http import HttpRequest

from operations.definitions import seals
from operations.http.idempotency import form_tokens
from operations.http.idempotency.content import CSRF_FIELD, BodyTooLarge, Content
from operations.http.idempotency.form_result import secret_of
from operations.http.idempotency.identity import Identity
from operations.models import StoredResponse


class Visitor(NamedTuple):
    """Tells an anonymous visitor from others who have got the same page from a cache.

    ``mark`` is added to the submission's id. It is empty for a logged-in user, whose keys are
    separate anyway, and for a page that was rendered for this visitor.
    """

    mark: str = ""
    #: False if other visitors may have the same key or token, and this one has no CSRF secret.
    is_known: bool = True

    @classmethod
    def guest(cls, csrf_secret: str, key: str, token: str) -> Visitor:
        is_from_tag = form_tokens.is_rendered(key)
        if not csrf_secret:
            return cls() if key and not is_from_tag else cls(uuid.uuid4().hex, is_known=False)
        if is_from_tag:
            is_hers = form_tokens.is_rendered_for(csrf_secret, key)
        else:
            is_hers = not token or form_tokens.secret_in(token) == csrf_secret
        return cls() if is_hers else cls(csrf_secret)


class SentForm(NamedTuple):
    """The values that identify a submission. It has an idempotency key, a CSRF token, or both."""

    key: str
    token: str
    fingerprint: str
    visitor: Visitor
    #: How many decorated views the request has already called. Each call gets a row of its own.
    earlier_views: int
    #: Makes an identity from a key and further strings, and adds the request's user and scope.
    identify: Callable[[str, list[str]], Identity]

    @property
    def secret(self) -> str:
        return secret_of(self.key or self.token, self.fingerprint)

    def identity(self) -> Identity:
        """Return an identity that includes the content, since an edited form is a new action."""
        if not self.key:
            key = f"form-{hashlib.sha256(self.token.encode()).hexdigest()[:32]}"
            # The token is not stored, so nobody can recompute a password from the id.
            return self._identity_of(key, ["form", self.token, self.fingerprint])
        # The key is stored in plain text, so hash the content with ``SECRET_KEY``: otherwise the id
        # would let a reader guess a password. If a row exists under a fallback secret, use its id.
        hashes = (seals.keyed_hash(self.fingerprint, each) for each in seals.known_secrets())
        current, *earlier = (self.identity_of_key("form", hash) for hash in hashes)
        stored = StoredResponse.objects.filter(pk__in=[each.id for each in earlier])
        known = set(stored.values_list("pk", flat=True)) if earlier else ()
        return next((each for each in earlier if each.id in known), current)

    def identity_of_key(self, *place: str) -> Identity:
        """Return the identity for the form's key, with ``place`` as further parts of the id.

        A key from a cached page gets a suffix for its visitor, so that a search by key doesn't find
        the rows of other visitors.
        """
        identity, mark = self._identity_of(self.key, list(place)), self.visitor.mark
        if not mark:
            return identity
        return identity._replace(key=f"{self.key} {hashlib.sha256(mark.encode()).hexdigest()[:8]}")

    def _identity_of(self, key: str, place: list[str]) -> Identity:
        if self.visitor.mark:
            place = [*place, self.visitor.mark]
        if self.earlier_views:
            place = [*place, f"view {self.earlier_views}"]
        return self.identify(key, place)


def token_of(request: HttpRequest, content: Content) -> str | None:
    """Return the CSRF token of the form's page, if it differs from that of other pages."""
    try:
        *_, token = None, *content.values_of(CSRF_FIELD, request)
    except BodyTooLarge:  # Django will reject the request
        return None
    return token if token and form_tokens.is_of_one_page(token, request) else None
