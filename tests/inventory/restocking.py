"""The worker and the client of restocking. The stack needs ``RESTOCKING=1``."""

import httpx

from deploy.local import platform_commands
from tests.lab.waiting import PATIENCE
from tests.lab.without_tls import WITHOUT_TLS


def add_restocking_worker(stack, **env):
    command = platform_commands.restocking(stack.env | env, f"worker-{len(stack.workers) + 1}")
    stack.workers.append(stack.process(command, lambda worker: "ready." in worker.output()))
    return stack.workers[-1].start()


class Manager(httpx.Client):
    """A user who restocks products."""

    def __init__(self, stack, token):
        super().__init__(
            base_url=f"{stack.api_url}/api/v1",
            headers={"Authorization": f"Bearer {token}"},
            timeout=PATIENCE,
            trust_env=False,
            verify=WITHOUT_TLS,
        )

    def restock(self, key, sku, up_to):
        body = {"sku": sku, "up_to": up_to}
        return self.post("inventory/restock", json=body, headers={"Idempotency-Key": key})

    def for_sale(self, sku):
        return self.get(f"products/{sku}").json().get("available")
