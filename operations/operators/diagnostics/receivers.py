"""Where notifications go: to an address through Django's mail, or to a URL through Apprise."""

import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlencode

from django.conf import settings
from django.core import mail
from django.core.exceptions import ValidationError
from django.core.validators import validate_email

from sekali.conf import conf

#: The timeout for a mail server in seconds, unless the project sets one. Django's default is none.
MAIL_TIMEOUT = 20

_SCHEME = re.compile(r"\s*\w+://")
#: Replaces markup characters with lookalikes, because no way of escaping works in every chat.
_MARKUP = str.maketrans("<>[]`*~|\\", "\u2039\u203a()'\u2217\u223c\u00a6\u2216")
#: The places where a zero-width space is inserted to break up a mention, an entity or a link.
_JOINTS = re.compile(r"(?<=[@&#])|(?<=:)(?=//)")
_EMPHASIS = re.compile(r"(?<![^\W_])_|_(?![^\W_])")

#: The URL parameters that identify an alert in Apprise's plug-ins for alerting services.
_KEY_PARAMETERS = ("alias", "dedup", "entity_id")


class NotDelivered(Exception):
    """A receiver has not taken a message. The text never holds the receiver's URL."""


class Message(NamedTuple):
    """The news that a problem has begun or ended.

    :param key: the problem's identity, which is the same in both messages
    """

    title: str
    body: str
    is_end: bool
    key: str


@dataclass(frozen=True)
class Receiver:
    """One entry of ``SEKALI_NOTIFY``."""

    #: The receiver's position in the setting, starting at 1.
    number: int
    address: str = field(repr=False)

    def __str__(self) -> str:
        scheme = _SCHEME.match(self.address)
        return f"receiver {self.number} ({scheme[0] if scheme else 'mail'})"

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.address.encode()).hexdigest()

    @property
    def is_url(self) -> bool:
        return bool(_SCHEME.match(self.address))

    @property
    def keeps_alerts(self) -> bool:
        """Return whether the receiver opens an alert for each problem, as PagerDuty does."""
        return self.is_url and not self.fault() and bool(_key_parameter(_plugin(self.address)))

    def fault(self) -> str:
        """Return why the receiver's address cannot be used, or "" if it looks valid."""
        try:
            if self.is_url:
                _plugin(self.address)
            else:
                validate_email(self.address)
        except NotDelivered as error:
            return str(error)
        except ValidationError:
            return "it is neither a mail address nor a URL"
        return ""

    def plain(self, text: str) -> str:
        """Return the text, changed so that this receiver interprets none of it as markup."""
        if not self.is_url:
            return text.replace("=?", "= ?")  # in a mail header, "=?" begins an encoded word
        return _EMPHASIS.sub("\u02cd", _JOINTS.sub("\u200b", text.translate(_MARKUP)))

    def send(self, message: Message) -> None:
        """Deliver a message.

        :raises NotDelivered: the address is invalid or sending has failed; a later try may work
        """
        if fault := self.fault():
            raise NotDelivered(fault)
        try:
            is_sent = self._post(message) if self.is_url else self._mail(message)
        except Exception as error:  # noqa: BLE001  (each backend has its own)
            reason = type(error).__name__ + ("" if self.is_url else f": {error}")
            raise NotDelivered(reason) from None
        if not is_sent:
            raise NotDelivered("it did not accept the message")

    def _mail(self, message: Message) -> bool:
        if getattr(settings, "MAILERS", None) and (mailers := getattr(mail, "mailers", None)):
            backend = mailers.default  # safe to change: Django 6.1 makes a new backend each time
            if getattr(backend, "timeout", MAIL_TIMEOUT) is None:
                backend.timeout = MAIL_TIMEOUT
        else:
            backend = mail.get_connection(timeout=settings.EMAIL_TIMEOUT or MAIL_TIMEOUT)
        sent = mail.EmailMessage(message.title, message.body, settings.SERVER_EMAIL, [self.address])
        return bool(backend.send_messages([sent]))

    def _post(self, message: Message) -> bool:
        """Send a message through Apprise.

        Opsgenie and Jira get nothing when a problem ends: Apprise cannot close an alert by alias.
        """
        service = _service(self._url_for(message.key))
        type = "success" if message.is_end else "failure"
        is_sent = service.notify(message.body, message.title, notify_type=type, body_format="text")
        return bool(is_sent)

    def _url_for(self, key: str) -> str:
        """Return the URL, adding any missing parameters that give the problem its own alert."""
        plugin = _plugin(self.address)
        if not (parameter := _key_parameter(plugin)):
            return self.address
        wanted = {parameter: key}
        if "map" in plugin.template_args.get("action", {}).get("values", ()):
            wanted["action"] = "map"  # or some services would open an alert when a problem ends
        _, has_query, query = self.address.partition("?")
        added = {name: value for name, value in wanted.items() if name not in parse_qs(query)}
        return self.address + ("&" if has_query else "?") + urlencode(added)


def _service(url: str) -> Any:
    try:
        import apprise  # noqa: PLC0415  (an extra)
    except ImportError:
        raise NotDelivered("a URL needs pip install 'sekali[notify]'") from None
    service = apprise.Apprise()
    with suppress(ValueError):  # the error's message may quote the URL, which is a secret
        if service.add([url]):
            return service
    raise NotDelivered("Apprise does not accept this URL")


def _plugin(url: str) -> Any:
    return _service(url)[0]


def _key_parameter(plugin: Any) -> str:
    return next((name for name in _KEY_PARAMETERS if name in plugin.template_args), "")


def receivers() -> list[Receiver]:
    addresses = dict.fromkeys(map(str, conf.SEKALI_NOTIFY))
    return [Receiver(number, address) for number, address in enumerate(addresses, 1)]
