"""Where notifications go: to an address through Django's mail, or to a URL through Apprise."""

import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from django.conf import settings
from django.core import mail
from django.core.exceptions import ValidationError
from django.core.validators import validate_email

from sekali.conf import conf

#: Seconds that a mail server gets, unless the project has chosen a time. Django has no limit.
MAIL_TIMEOUT = 20

#: No escape works in every chat, so these become characters that look alike and mean nothing.
_MARKUP = str.maketrans("<>[]`*~|\\", "\u2039\u203a()'\u2217\u223c\u00a6\u2216")
#: Where a space without width breaks up a mention, an entity or a link.
_JOINTS = re.compile(r"(?<=[@&#])|(?<=:)(?=//)")
_EMPHASIS = re.compile(r"(?<![^\W_])_|_(?![^\W_])")


class NotDelivered(Exception):
    """Its text never holds the receiver's URL."""


@dataclass(frozen=True)
class Receiver:
    #: Its place in the setting, from 1.
    number: int
    address: str = field(repr=False)

    def __str__(self) -> str:
        scheme = re.match(r"\w+://", self.address)
        return f"receiver {self.number} ({scheme[0] if scheme else 'mail'})"

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.address.encode()).hexdigest()

    @property
    def is_url(self) -> bool:
        return "://" in self.address

    def fault(self) -> str:
        """Why nothing can be sent to it; empty if it looks right."""
        try:
            if self.is_url:
                self._service()
            else:
                validate_email(self.address)
        except NotDelivered as error:
            return str(error)
        except ValidationError:
            return "it is neither a mail address nor a URL"
        return ""

    def plain(self, text: str) -> str:
        """The text, changed so that this receiver reads no markup in it."""
        if not self.is_url:
            return text.replace("=?", "= ?")  # in a header, that begins an encoded word
        return _EMPHASIS.sub("\u02cd", _JOINTS.sub("\u200b", text.translate(_MARKUP)))

    def send(self, title: str, body: str) -> None:
        """:raises NotDelivered: it may work later"""
        if fault := self.fault():
            raise NotDelivered(fault)
        try:
            if self.is_url:
                is_sent = self._service().notify(body, title, body_format="text")
            else:
                is_sent = self._mail(title, body)
        except Exception as error:  # noqa: BLE001  (each backend has its own)
            reason = type(error).__name__ + ("" if self.is_url else f": {error}")
            raise NotDelivered(reason) from None
        if not is_sent:
            raise NotDelivered("it did not accept the message")

    def _mail(self, title: str, body: str) -> int:
        message = mail.EmailMessage(title, body, settings.SERVER_EMAIL, [self.address])
        if not getattr(settings, "MAILERS", None):  # which replaces these settings in Django 6.1
            message.connection = mail.get_connection(timeout=settings.EMAIL_TIMEOUT or MAIL_TIMEOUT)
        return message.send()

    def _service(self) -> Any:
        try:
            import apprise  # noqa: PLC0415  (an extra)
        except ImportError:
            raise NotDelivered("a URL needs pip install 'sekali[notify]'") from None
        service = apprise.Apprise()
        with suppress(ValueError):  # which may quote the URL
            if service.add([self.address]):
                return service
        raise NotDelivered("Apprise does not accept this URL")


def receivers() -> list[Receiver]:
    addresses = dict.fromkeys(map(str, conf.SEKALI_NOTIFY))
    return [Receiver(number, address) for number, address in enumerate(addresses, 1)]
