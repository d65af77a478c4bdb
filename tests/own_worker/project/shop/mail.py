from django.core.mail.backends.base import BaseEmailBackend

from shop.notes import is_first_time, note


class Greylisting(BaseEmailBackend):
    """Refuses the first mail to each address."""

    def send_messages(self, email_messages):
        (message,) = email_messages
        if is_first_time(message.to[0]):
            raise OSError("451 try again later")
        note("mail", message.to[0], [len(file[1]) for file in message.attachments])
        return 1
