"""Preconditions: the version that a client expects, sent in ``If-Match`` or in the body.

A client that shows outdated data sends an outdated version, and gets status 412.
"""

import re
from dataclasses import dataclass
from typing import Any, Self

from rest_framework import serializers
from rest_framework.request import Request

from operations.definitions.fields import IntegerField
from operations.http.etags import etag, sent_etags
from operations.http.problem import ApiProblem

_MAX_VERSION = 2**31 - 1
_VERSION_TAG = re.compile(r'"(0|[1-9][0-9]{0,9})(?:-[a-z]+)?"')


class ExpectedVersion(serializers.Serializer[Any]):
    """The member of a body that does the same as ``If-Match``."""

    expected_version = IntegerField(
        min_value=0,
        max_value=_MAX_VERSION,
        required=False,
        help_text="The same as If-Match, in the body.",
    )

    @classmethod
    def taken_from(cls, body: dict[str, Any]) -> Self:
        """Pop ``expected_version`` from the body, and return an unvalidated serializer for it."""
        name = "expected_version"
        return cls(data={name: body.pop(name)} if name in body else {})


@dataclass(frozen=True)
class Precondition:
    """The versions of a resource for which a request is valid.

    :param versions: None accepts any version of an existing resource, as ``If-Match: *`` does
    """

    versions: frozenset[int] | None

    def require(self, version: int | None, *, state: str = "") -> None:
        """Raise unless the resource's current version meets the precondition.

        :param version: None if the resource does not exist
        :param state: a call's state, for its ETag
        :raises ApiProblem: 412, if the version doesn't match
        """
        if version is not None and (self.versions is None or version in self.versions):
            return
        raise ApiProblem(
            412,
            "precondition_failed",
            "Fetch the current version, and send a new request if you still want this.",
            headers={} if version is None else {"ETag": etag(version, state)},
        )

    def and_version(self, version: int) -> Precondition:
        """Return a copy of this precondition that also requires the given version."""
        both = {version} if self.versions is None else self.versions & {version}
        return Precondition(frozenset(both))

    def stored(self) -> dict[str, Any] | None:
        """Return the JSON to store with a call: ``{"versions": [3]}``, or None for any version."""
        return None if self.versions is None else {"versions": sorted(self.versions)}


def precondition_of(request: Request, member: ExpectedVersion | None) -> Precondition | None:
    """Return the precondition from ``If-Match``, the body or both, or None if there is none.

    :param member: the validated ``expected_version``, or None if the endpoint has no versions
    :raises ApiProblem: 400, if ``If-Match`` is malformed
    """
    precondition = _if_match(request)
    version = member.validated_data.get("expected_version") if member else None
    if version is None:
        return precondition
    return (precondition or Precondition(None)).and_version(version)


def _if_match(request: Request) -> Precondition | None:
    """Parse ``If-Match``. An ETag that doesn't have Sekali's format matches no version.

    A weak ETag matches its version, although RFC 9110 demands otherwise. Such a tag was made weak
    by a proxy, and the client has no strong one to send.

    :raises ApiProblem: 400, if the header is malformed
    """
    header = request.META.get("HTTP_IF_MATCH")
    if header is None:
        return None
    tags = sent_etags(header)
    if not tags:
        raise ApiProblem(
            400, "malformed_request", 'Send If-Match as * or as a list of ETags, such as "3".'
        )
    if tags == ["*"]:
        return Precondition(None)
    numbers = [int(match[1]) for match in map(_VERSION_TAG.fullmatch, tags) if match]
    return Precondition(frozenset(number for number in numbers if number <= _MAX_VERSION))
