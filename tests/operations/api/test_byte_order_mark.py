"""Bodies that were saved on Windows."""

import json

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("type", ["application/json", "application/json; charset=utf-8"])
def test_a_body_with_a_byte_order_mark_is_the_same_operation(api, type):
    text, key = json.dumps({"label": "é"}, ensure_ascii=False), f"bom-{len(type)}"
    marked, plain = (
        api.post(key=key, content=text.encode(encoding), headers={"Content-Type": type})
        for encoding in ("utf-8-sig", "utf-8")
    )
    assert marked.status_code == 202
    assert marked.json()["id"] == plain.json()["id"]
