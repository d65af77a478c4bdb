"""Computes a request's *fingerprint*, and leaves the body for the view to read.

The fingerprint is a hash of the method, host, path, query and content. It shows whether two
requests with one idempotency key are the same. Fingerprints are stored, so a change of this
module's results makes duplicate requests fail with 422.

The project's parsers and upload handlers are not used here. They may have side effects, may return
a stream, and may be chosen only inside the view.

Django usually rejects JSON and URL-encoded forms above ``DATA_UPLOAD_MAX_MEMORY_SIZE``. But a
parser or a view that reads the stream accepts them, which only the response reveals. So such a
request starts with a hash of its raw bytes. Its body is parsed only once the view has succeeded, or
if the key is already used.
"""

import hashlib
import io
import json
import shutil
import tempfile
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from operator import itemgetter
from typing import IO, Any, NamedTuple
from urllib.parse import parse_qsl

from django.conf import settings
from django.core.exceptions import SuspiciousOperation
from django.core.files.uploadedfile import UploadedFile
from django.core.files.uploadhandler import FileUploadHandler
from django.http import QueryDict
from django.http.multipartparser import MultiPartParser, MultiPartParserError

from operations.http.idempotency import canonical_json
from operations.http.problem import ApiProblem
from operations.http.request_body import LimitedRequest

#: Larger JSON and URL-encoded forms are compared by their bytes, since parsing needs memory.
PARSE_LIMIT = 8 * 2**20
#: This field is never compared, because Django changes its value whenever it renders a form.
CSRF_FIELD = "csrfmiddlewaretoken"
_URLENCODED, _MULTIPART = "application/x-www-form-urlencoded", "multipart/form-data"
_CHUNK = 2**16
_UNPARSABLE = (ValueError, RecursionError, MultiPartParserError, SuspiciousOperation)


class BodyTooLarge(ApiProblem):
    """The 413 for a body that may hold the key, but exceeds ``DATA_UPLOAD_MAX_MEMORY_SIZE``."""

    def __init__(self) -> None:
        limit = settings.DATA_UPLOAD_MAX_MEMORY_SIZE
        detail = f"Without a key in a header, the body must not exceed {limit} bytes."
        super().__init__(413, "body_too_large", detail)


class _Parsable(NamedTuple):
    """A body that is parsed while it is hashed, so that its canonical text is never kept."""

    body: bytes
    to_pieces: Callable[[bytes], Iterable[str]]
    disposition: str

    def by_bytes(self) -> str:
        return _of_bytes(io.BytesIO(self.body), self.disposition)


#: The type in which :func:`fingerprint` takes a request's body: a string, or a body that is still
#: to be parsed. An empty string means that there is no content.
Digest = str | _Parsable


def is_form(request: Any) -> bool:
    return request.content_type in (_URLENCODED, _MULTIPART)


def _is_json(request: Any) -> bool:
    return (request.content_type or "").endswith(("/json", "+json"))


def has_fields(request: Any) -> bool:
    return is_form(request) or _is_json(request)


def fingerprint(request: Any, content: Digest) -> str:
    """Return a hash of the request's method, host, path, query and content."""
    return _fingerprint(_target_of(request), content)


def _target_of(request: Any) -> list[Any]:
    query = _fields(request.META.get("QUERY_STRING", ""), [CSRF_FIELD])
    return [request.method, request.get_host().lower(), request.path, query]


def _fingerprint(target: list[Any], content: Digest) -> str:
    if isinstance(content, str):
        return _hash_of_list(target, [content])
    try:
        return _hash_of_list(target, content.to_pieces(content.body))
    except ValueError, RecursionError:  # Hash the raw bytes, and let the view reject the body.
        return _hash_of_list(target, [content.by_bytes()])


def _hash_of_list(target: list[Any], pieces: Iterable[str]) -> str:
    """Return the hash of ``json.dumps([*target, "".join(pieces)])``, without building that text."""
    hash = hashlib.sha256(json.dumps([*target, ""]).removesuffix('"]').encode())
    for piece in pieces:
        for start in range(0, len(piece), _CHUNK):
            hash.update(json.dumps(piece[start : start + _CHUNK])[1:-1].encode())
    hash.update(b'"]')
    return hash.hexdigest()


class Content:
    """Reads the body of a request without using it up.

    Create this object before authentication, which may read the body.

    :param ignore: the fields of a form that are not compared
    """

    def __init__(self, request: Any, ignore: Collection[str] = ()) -> None:
        self._request, self._ignored = request, {CSRF_FIELD, *ignore}
        #: Whether :meth:`digest` has met a form with a file.
        self.has_file = False
        #: Why :meth:`values_of` could not parse the body.
        self.parse_error: Exception | None = None
        #: Set if :meth:`digest` has hashed only the raw bytes of a large body. This function parses
        #: the body, and returns the hash to store once the view has succeeded.
        self.final_fingerprint: Callable[[], str] | None = None
        stream = getattr(request, "_stream", None)
        # Record a stream that can be read only once. Under ASGI, and after ``request.body``, Django
        # already has a copy.
        if stream is not None and not request._read_started and not _is_seekable(stream):
            request._stream = _Recording(request)

    def digest(self, drf_request: object) -> Digest:
        """Return the body's input for :func:`fingerprint`, which doesn't depend on its encoding.

        :raises ApiProblem: the client has not sent the whole body
        """
        request = self._request
        with self._from_start(drf_request) as (file, size):
            if file is None:  # middleware has parsed the form
                if _was_cut_off(getattr(request, "_stream", None)):
                    raise _incomplete()
                return self._of_form(request.POST, request.FILES)
            digest = self._of_body(file, size) if size else ""
        if isinstance(digest, str) or not _is_above_limit(size):
            return digest
        self.final_fingerprint = cache(partial(_fingerprint, _target_of(request), digest))
        return digest.by_bytes()

    def _of_body(self, file: Any, size: int) -> Digest:
        request = self._request
        disposition = request.META.get("HTTP_CONTENT_DISPOSITION", "")
        if size <= PARSE_LIMIT and request.content_type == _URLENCODED:
            return _Parsable(file.read(), partial(_pieces_of_fields, self._ignored), disposition)
        if size <= PARSE_LIMIT and _is_json(request):
            return _Parsable(file.read(), _pieces_of_json, disposition)
        if request.content_type == _MULTIPART:
            # What cannot be parsed is compared by its bytes, and is left for the view to refuse.
            with suppress(*_UNPARSABLE):
                return self._of_form(*_parse_multipart(request, file))
            file.seek(0)
        return _of_bytes(file, disposition)

    def _of_form(self, fields: Any, files: Any) -> str:
        self.has_file = bool(files)
        hashes = {
            name: [(file.name, _hash_of_upload(file)) for file in uploads]
            for name, uploads in files.lists()
            if name not in self._ignored
        }
        texts = {name: values for name, values in fields.lists() if name not in self._ignored}
        return f"form {json.dumps([texts, hashes], sort_keys=True)}"

    def values_of(self, name: str, drf_request: object) -> list[Any]:
        """Return the values of a form's field, or of a member of the JSON object.

        A body that can't be parsed has none, and is left for the view to refuse.

        :raises ApiProblem: the client has not sent all of it, or it is too large to parse
        """
        request = self._request
        if not has_fields(request):
            return []
        if is_form(request) and request.method == "POST" and hasattr(request, "_files"):
            return list(request.POST.getlist(name))  # middleware has parsed the form
        with self._from_start(drf_request) as (file, size):
            try:
                return self._values_in(file, size, name) if file and size else []
            except _UNPARSABLE as error:
                self.parse_error = error
                return []

    def _values_in(self, file: IO[bytes], size: int, name: str) -> list[Any]:
        request = self._request
        if request.content_type == _MULTIPART:
            return list(_parse_multipart(request, file)[0].getlist(name))
        if _is_above_limit(size):
            raise BodyTooLarge
        if request.content_type == _URLENCODED:
            return list(QueryDict(file.read(), encoding=request.encoding).getlist(name))
        data = json.loads(file.read())
        return [data[name]] if isinstance(data, dict) and name in data else []

    @contextmanager
    def _from_start(self, drf_request: object) -> Iterator[tuple[IO[bytes] | None, int]]:
        """Yield the body and its size, or None if middleware has used it up."""
        # For Sekali's ``ApiView``, use the body that the view has already read. Django itself would
        # see a chunked body as empty.
        file = (
            io.BytesIO(drf_request.body)
            if isinstance(drf_request, LimitedRequest)
            else self._whole()
        )
        if file is None:
            yield None, 0
            return
        position, size = file.tell(), file.seek(0, io.SEEK_END)
        try:
            file.seek(0)
            yield file, size
        finally:
            file.seek(position)

    @contextmanager
    def left_unread(self) -> Iterator[None]:
        """Rewind the body if the block is its first reader, so that the view can still read it."""
        request = self._request
        was_unread = not getattr(request, "_read_started", True)
        yield
        if was_unread and request._read_started:
            self._whole()
            request._stream.seek(0)
            request._read_started = hasattr(request, "_body")

    def _whole(self) -> IO[bytes] | None:
        request = self._request
        if hasattr(request, "_body"):
            return io.BytesIO(request.body)
        stream = getattr(request, "_stream", None)
        if isinstance(stream, _Recording):
            stream = request._stream = stream.finish()
        return stream if _is_seekable(stream) else None


def _was_cut_off(stream: Any) -> bool:
    """Whether the stream ended before ``Content-Length`` was reached.

    Django parses half of an upload without an error, and only leaves the file out. If there is more
    to read, nothing was cut off: an upload handler has stopped the parser.
    """
    is_short = hasattr(stream, "_pos") and stream._pos < getattr(stream, "limit", 0)
    return is_short and not stream.read(1)


def _incomplete() -> ApiProblem:
    return ApiProblem(400, "incomplete_body", "The body is shorter than Content-Length.")


def _is_above_limit(size: int) -> bool:
    limit: int | None = settings.DATA_UPLOAD_MAX_MEMORY_SIZE
    return limit is not None and size > limit


def _is_seekable(stream: Any) -> bool:
    return hasattr(stream, "seekable") and bool(stream.seekable())


class _Recording:
    """Stands in for the input of a WSGI request, which can be read only once, and keeps a copy."""

    def __init__(self, request: Any) -> None:
        self._source = request._stream
        self._length = getattr(self._source, "limit", 0)
        is_small = self._length <= settings.FILE_UPLOAD_MAX_MEMORY_SIZE
        self._copy = io.BytesIO() if is_small else _file_closed_with(request)

    def read(self, *size: Any) -> bytes:
        return self._kept(self._source.read(*size))

    def readline(self, *size: Any) -> bytes:
        return self._kept(self._source.readline(*size))

    def seekable(self) -> bool:
        return False

    def close(self) -> None:
        self._source.close()

    def _kept(self, data: bytes) -> bytes:
        self._copy.write(data)
        return data

    def finish(self) -> IO[bytes]:
        """Read the rest of the body, and return the copy, positioned where earlier reads stopped.

        :raises ApiProblem: the body was cut off. Such a request must not use up the key, which the
            client needs to resend the whole body
        """
        position = self._copy.tell()
        with suppress(ConnectionError, TimeoutError):
            shutil.copyfileobj(self._source, self._copy, _CHUNK)
        if self._copy.tell() < self._length:
            raise _incomplete()
        self._copy.seek(position)
        return self._copy


def _file_closed_with(request: Any) -> IO[bytes]:
    """Return a temporary file that outlasts the view, since middleware may read the body later."""
    file = tempfile.TemporaryFile(dir=settings.FILE_UPLOAD_TEMP_DIR)  # noqa: SIM115
    # Also close the file on garbage collection, since nothing closes a ``RequestFactory`` request.
    close_file, close_request = weakref.finalize(request, file.close), request.close

    def close() -> None:
        close_file()
        close_request()

    request.close = close
    return file


def _parse_multipart(request: Any, file: Any) -> tuple[Any, Any]:
    return MultiPartParser(request.META, file, [_Hashing()], request.encoding).parse()


def _of_bytes(file: IO[bytes], disposition: str) -> str:
    """Return a digest of the raw bytes and of ``Content-Disposition``, which names a raw upload."""
    return f"bytes {_hash_of(file)} {disposition}"


def _pieces_of_json(body: bytes) -> Iterator[str]:
    yield "json "
    yield from canonical_json.pieces(body)


def _pieces_of_fields(ignored: Collection[str], body: bytes) -> Iterator[str]:
    yield "fields "
    yield json.dumps(_fields(body.decode(), ignored, settings.DATA_UPLOAD_MAX_NUMBER_FIELDS))


def _fields(text: str, ignored: Collection[str], limit: int | None = None) -> list[tuple[str, str]]:
    """Sort the fields by name. The values of one name keep their order."""
    pairs = parse_qsl(text, keep_blank_values=True, errors="surrogateescape", max_num_fields=limit)
    return sorted((pair for pair in pairs if pair[0] not in ignored), key=itemgetter(0))


def _hash_of_upload(file: Any) -> str:
    if isinstance(file, _Hashed):
        return file.hash
    position = file.tell()
    file.seek(0)
    hash = _hash_of(file)
    file.seek(position)
    return hash


def _hash_of(file: IO[bytes]) -> str:
    hash = hashlib.sha256()
    while chunk := file.read(_CHUNK):
        hash.update(chunk)
    return hash.hexdigest()


class _Hashed(UploadedFile):  # type: ignore[type-arg]
    """An upload of which only the name and the hash are kept."""

    def __init__(self, name: str | None, hash: str) -> None:
        super().__init__(io.BytesIO(), name)
        self.hash = hash


class _Hashing(FileUploadHandler):
    def new_file(self, *args: Any, **kwargs: Any) -> None:
        super().new_file(*args, **kwargs)
        self._hash = hashlib.sha256()

    def receive_data_chunk(self, raw_data: bytes, _start: int) -> None:
        self._hash.update(raw_data)

    def file_complete(self, _size: int) -> _Hashed:
        return _Hashed(self.file_name, self._hash.hexdigest())
