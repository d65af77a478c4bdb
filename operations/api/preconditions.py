"""Preconditions: the version that a client relies on, by ``If-Match`` or in the body.

A client that shows an outdated page sends an outdated version, and is refused with 412.
"""

import re
from dataclasses import dataclass
from typing import Any, Self

from rest_framework import serializers
from rest_framework.request import Request

from operations.http.etags import etag, sent_etags
from operations.http.problem import ApiProblem
from operations.kinds.fields import IntegerField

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
        """Remove the member from a body and return its serializer, which is not validated yet."""
        name = "expected_version"
        return cls(data={name: body.pop(name)} if name in body else {})


@dataclass(frozen=True)
class Precondition:
    """
    :param versions: the request is valid for these versions only; None: for any existing one,
        as ``If-Match: *`` says
    """

    versions: frozenset[int] | None

    def require(self, version: int | None, *, state: str = "") -> None:
        """Compare with the current version.

        :param version: None: the resource does not exist
        :param state: an operation's state, for its ETag
        :raises ApiProblem: 412, the version is another one
        """
        if version is not None and (self.versions is None or version in self.versions):
            return
        raise ApiProblem(
            412,
            "precondition_failed",
            "Fetch the current version, and send a new request if you still want this.",
            headers={} if version is None else {"ETag": etag(version, state)},
        )

    def and_version(self, version: int) -> "Precondition":
        """Return the precondition that holds if this one holds and the version is the given one."""
        both = {version} if self.versions is None else self.versions & {version}
        return Precondition(frozenset(both))

    def stored(self) -> dict[str, Any] | None:
        """Return what is stored with an operation: ``{"versions": [3]}``, or None for any."""
        return None if self.versions is None else {"versions": sorted(self.versions)}


def precondition_of(request: Request, member: ExpectedVersion | None) -> Precondition | None:
    """Return the precondition in ``If-Match``, in the body, or in both; None: there is none.

    :param member: validated; None: the endpoint has no versions
    :raises ApiProblem: 400, ``If-Match`` is malformed
    """
    precondition = _if_match(request)
    version = member.validated_data.get("expected_version") if member else None
    if version is None:
        return precondition
    return (precondition or Precondition(None)).and_version(version)


def _if_match(request: Request) -> Precondition | None:
    """Read ``If-Match``. Foreign tags match no version.

    A weak tag matches its version, although RFC 9110 demands otherwise: a proxy has made it weak,
    and its client has no other.

    :raises ApiProblem: 400, the header is malformed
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
