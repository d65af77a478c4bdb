"""The pages of the admin for dead letters, and reading them."""

from django.test import Client

LETTERS = "/admin/operations/deadletter/"
GROUPS = "/admin/operations/lettergroup/"
RUNS = "/admin/operations/replayrun/"
CARE = {"reason": "mended", "canary": 0, "rate": 1_000, "failure_limit": 1}

#: Logs a member of the staff in who has these permissions only.


def read(client: Client, address: str) -> str:
    answer = client.get(address)
    assert answer.status_code == 200, (address, answer.status_code)
    return answer.content.decode()
