"""Authentication by a bearer token, ``Authorization: Bearer …``. It costs one statement."""

from django.contrib.auth.base_user import AbstractBaseUser
from rest_framework.authentication import BaseAuthentication
from rest_framework.exceptions import AuthenticationFailed, NotAuthenticated, PermissionDenied
from rest_framework.request import Request

from operations.http import clients, tokens
from operations.models import ApiToken
from operations.store.database import persistently


class BearerAuthentication(BaseAuthentication):
    """Sets ``request.user``, and ``request.auth`` to the token."""

    def authenticate(self, request: Request) -> tuple[AbstractBaseUser, ApiToken] | None:
        """Return the user and the token, or None if the request has no Sekali token.

        :raises AuthenticationFailed: the token is not valid
        :raises DatabaseUnavailable: the token cannot be looked up
        """
        header = request.META.get("HTTP_AUTHORIZATION")
        if header is None:
            return None
        scheme, _, token = header.partition(" ")
        if scheme.lower() != "bearer" or not token.lstrip().startswith(tokens.PREFIX):
            return None  # The header may be meant for another authentication class.
        # Retry on a new connection. This is usually a request's first query, so a dead persistent
        # connection shows up here, where a second try is harmless.
        found = persistently(lambda: tokens.find(token.strip(" \t")))
        if found is None:
            raise AuthenticationFailed(
                "The token is unknown, expired or revoked. Send a valid token."
            )
        return found.user, found

    def authenticate_header(self, _request: Request) -> str:
        return 'Bearer realm="sekali"'


def owner_of(request: Request) -> int:
    """Return the primary key of the authenticated user, who owns what the request creates.

    :raises NotAuthenticated: the request is anonymous
    :raises PermissionDenied: its client is not one of the project's users
    """
    owner: int | None = clients.user_id_of(request, request.user)
    if owner is not None:
        return owner
    if clients.is_authenticated(request.user):
        raise PermissionDenied("This URL is only for users with an account.")
    raise NotAuthenticated
