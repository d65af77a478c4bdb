"""Sends requests: a given number, or as many as a server answers."""

import json
import random
import re
import subprocess
import tempfile
import time
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from itertools import accumulate
from pathlib import Path
from typing import Literal
from urllib.parse import urlencode, urlsplit

import httpx

from tests.bench.shop import PRODUCTS

CONNECTIONS = 8
#: A key that ``requests_per_second`` replaces by another one for each request.
NEW = "new"

_SCRIPT = Path(__file__).with_name("requests.lua")
#: Some packages take other white space for another purchase.
_BODY = '{"sku": "sku-1", "quantity": 1}'


@dataclass(frozen=True)
class Request:
    """A purchase, or the question for its status."""

    method: Literal["GET", "POST"]
    path: str
    authorization: str
    key: str = ""


def requests_per_second(url: str, requests: Sequence[Request], seconds: int) -> float:
    """Send these requests in turn with ``wrk``; return how many were answered in a second.

    Raises ``RuntimeError`` when the server refuses one or does not answer it.
    """
    with tempfile.NamedTemporaryFile("w", suffix=".tsv") as file:
        for one in requests:
            columns = (one.method, one.path, one.authorization, one.key)
            file.write("\t".join(columns) + "\n")
        file.flush()
        how = ("-t1", "--timeout=30s", f"-c{CONNECTIONS}", f"-d{seconds}s", "-s", str(_SCRIPT))
        done = subprocess.run(
            ["wrk", *how, url, "--", file.name, _BODY], capture_output=True, text=True, check=False
        )
    result = re.search(r"RESULT (\S+) (\d+)", done.stdout)
    if result is None or int(result[2]) or not float(result[1]):
        raise RuntimeError(f"wrk on {url}{requests[0].path}: {done.stdout}{done.stderr}")
    return float(result[1])


def send(url: str, requests: Sequence[Request]) -> list[httpx.Response]:
    """Send each request once; return the answers in the same order.

    Raises ``httpx.HTTPStatusError`` for a status of 400 or more.
    """
    with httpx.Client(base_url=url, timeout=30) as client:

        def answer(request: Request) -> httpx.Response:
            headers = {
                "Authorization": request.authorization,
                "Content-Type": "application/json",
            }
            if request.key:
                headers["Idempotency-Key"] = request.key
            body = _BODY if request.method == "POST" else None
            response = client.request(request.method, request.path, headers=headers, content=body)
            response.raise_for_status()
            return response

        with ThreadPoolExecutor(CONNECTIONS) as pool:
            return list(pool.map(answer, requests))


def send_orders(
    url: str, customers: Sequence[str], count: int, rate: float, *, keyed: bool = True
) -> list[float]:
    """POST orders at random times, ``rate`` a second on average; return when each was due.

    A slow response does not postpone the later times. The quantity numbers the orders from 1.
    """
    target, arrivals = urlsplit(url), random.Random(0)
    gaps = [arrivals.expovariate(rate) for _ in range(count - 1)]
    due = list(accumulate(gaps, initial=time.time() + 0.02))
    remaining = enumerate(due, 1)

    def client(_: int) -> None:
        # httpx would take a noticeable share of the CPU from the processes that are measured.
        with closing(HTTPConnection(target.netloc, timeout=30)) as connection:
            for number, at in remaining:
                headers = {
                    "Authorization": customers[number % len(customers)],
                    "Content-Type": "application/json",
                }
                if keyed:
                    headers["Idempotency-Key"] = str(uuid.uuid4())
                body = json.dumps({"sku": f"sku-{number % PRODUCTS}", "quantity": number})
                time.sleep(max(0, at - time.time()))
                connection.request("POST", target.path, body, headers)
                response = connection.getresponse()
                content = response.read()
                if response.status not in (201, 202):
                    raise RuntimeError(f"{url}: {response.status} {content!r}")

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(client, range(CONNECTIONS)))
    return due


def send_forms(url: str, browsers: Sequence[Sequence[str]], count: int) -> None:
    """Submit orders as browsers do, each with other content.

    :param browsers: the cookies of each, and the CSRF token of its page
    """
    target, remaining = urlsplit(url), iter(range(count))

    def client(_: int) -> None:
        with closing(HTTPConnection(target.netloc, timeout=30)) as connection:
            for number in remaining:
                cookies, token = browsers[number % len(browsers)]
                headers = {
                    "Cookie": cookies,
                    "Content-Type": "application/x-www-form-urlencoded",
                    "Sec-Fetch-Mode": "navigate",
                }
                fields = {"csrfmiddlewaretoken": token, "sku": uuid.uuid4().hex, "quantity": 1}
                connection.request("POST", target.path, urlencode(fields), headers)
                response = connection.getresponse()
                content = response.read()
                is_page = response.status == 200 and content.startswith(b"<tr>")
                if not (is_page or response.getheader("Location") == "/orders"):
                    raise RuntimeError(f"{url}: {response.status} {content!r}")

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(client, range(CONNECTIONS)))
