"""Reads a request's body within its limit, in the same way on every server."""

import io

from django.core.exceptions import RequestDataTooBig
from django.http import HttpRequest, RawPostDataException
from rest_framework.exceptions import UnsupportedMediaType
from rest_framework.request import Request

from operations.http.problem import ApiProblem
from sekali.conf import conf


class LimitedRequest(Request):
    """A request whose ``data`` is parsed from ``body``, so that a view can use both."""

    body = b""

    @property
    def stream(self) -> io.BytesIO | None:
        return io.BytesIO(self.body) if self.body else None


def read_body(request: HttpRequest) -> bytes:
    """Return the body. Raise a 4xx problem if it is too large, incomplete or compressed."""
    meta, limit = request.META, conf.SEKALI_BODY_LIMIT
    coding = meta.get("HTTP_CONTENT_ENCODING", "").strip().lower()
    transfer = meta.get("HTTP_TRANSFER_ENCODING", "").strip().lower()
    if coding not in ("", "identity") or transfer not in ("", "chunked"):
        raise UnsupportedMediaType(coding)
    try:
        length = int(meta.get("CONTENT_LENGTH") or 0)
        if length > limit:
            raise RequestDataTooBig
        # Under WSGI, Django sees a chunked body as empty, so read ``wsgi.input`` directly then.
        is_hidden = transfer and not length and "wsgi.input" in meta
        if is_hidden and not meta.get("wsgi.input_terminated"):
            raise ApiProblem(411, "malformed_request", "This server needs Content-Length.")
        body: bytes = meta["wsgi.input"].read(limit + 1) if is_hidden else request.body
        if len(body) > limit:
            raise RequestDataTooBig
    except RequestDataTooBig:
        raise ApiProblem(
            413, "body_too_large", f"The body must not exceed {limit} bytes."
        ) from None
    except RawPostDataException:  # Middleware has consumed the body as a multipart form.
        raise UnsupportedMediaType(request.content_type or "") from None
    except ApiProblem:
        raise
    except Exception as error:  # Each server has its own exceptions for bad framing.
        raise ApiProblem(400, "malformed_request", "The body cannot be read.") from error
    if len(body) < length:
        raise ApiProblem(400, "incomplete_body", "The body is shorter than Content-Length.")
    return body
