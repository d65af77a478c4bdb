"""The client of restocking."""

import httpx

from tests.lab.waiting import PATIENCE
from tests.lab.without_tls import WITHOUT_TLS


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
