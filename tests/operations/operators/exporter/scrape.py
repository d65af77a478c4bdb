"""Gives an exporter operations to count, and reads what it answers."""

from urllib.parse import urlsplit

import httpx
import redis
from prometheus_client.parser import text_string_to_metric_families

from tests.lab.without_tls import WITHOUT_TLS
from tests.operations.api.client import Client


def count_apart(stack):
    """Give the stack a database of its own on the lease server, and return its URL.

    The test's process and the shared API send the counts of earlier tests up to seconds later.
    """
    url = stack.env["LOCKS_URL"] = urlsplit(stack.locks_url)._replace(path="/1").geturl()
    with redis.Redis.from_url(url) as client:
        client.flushdb()
    return url


class Scrape:
    """The values of one scrape."""

    def __init__(self, url: str) -> None:
        answer = httpx.get(url, timeout=120, verify=WITHOUT_TLS)
        answer.raise_for_status()
        self.samples = [
            sample
            for family in text_string_to_metric_families(answer.text)
            for sample in family.samples
        ]

    @property
    def names(self) -> set[str]:
        return {sample.name for sample in self.samples}

    def sum(self, name: str, **labels: str) -> float:
        """The sum of all series of this name with these labels; 0 if there is none."""
        return sum(
            sample.value
            for sample in self.samples
            if sample.name == name and labels.items() <= sample.labels.items()
        )


def submit_one_of_each(client: Client) -> None:
    """One that succeeds and its replay, a retry, a deferral, a refusal, a dead letter."""
    for _ in range(2):
        assert client.post(key="same").status_code in (200, 202)
    client.post("/api/v1/scripted/split", {"script": ["dependency", "ok"]})
    client.post("/api/v1/scripted/split", {"script": ["later:1800"]})
    client.post(body={"script": ["refuse"]})
    client.post(body={"script": ["payload"], "on": "resource"})
