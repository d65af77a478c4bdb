"""``manage.py export_user``: print a user's calls, requests, schedules and tokens."""

import argparse
import json
from typing import Any

from django.core.serializers.json import DjangoJSONEncoder

from locks.management.base import ReportCommand
from operations.management.author import user_named
from operations.operators.erasure import personal_data


class Command(ReportCommand):
    help = "Print what is stored about a user, as JSON."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("username")

    def handle(self, *_: Any, username: str, **__: Any) -> None:
        data = self.export(user_named(username))
        self.stdout.write(json.dumps(data, cls=DjangoJSONEncoder, indent=2, ensure_ascii=False))

    def export(self, user: Any) -> dict[str, Any]:
        """Return the data by topic. A project extends this to add its own."""
        return {
            "operations": personal_data.export(user.pk),
            "requests": personal_data.export_requests(user.pk),
            "schedules": personal_data.export_schedules(user.pk),
            "tokens": personal_data.export_tokens(user.pk),
        }
