"""The OpenAPI document and the page that shows it."""

import io
import re
from typing import Any

import pytest
import yaml
from django.core.management import call_command

from tests.operations.api.client import Client
from tests.operations.api.expect import problem

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def document() -> Any:
    """The document as the command writes it; it fails on a warning."""
    out = io.StringIO()
    call_command("spectacular", "--validate", "--fail-on-warn", stdout=out)
    return yaml.safe_load(out.getvalue())


@pytest.fixture(scope="module")
def paths(document: Any) -> Any:
    return document["paths"]


def test_the_document_is_served_as_yaml_and_json(api: Client) -> None:
    text = api.get("/api/schema").text
    served = yaml.load(text, yaml.CSafeLoader)
    assert served["components"]["securitySchemes"]["bearer"]["scheme"] == "bearer"
    as_json = api.get("/api/schema", {"Accept": "application/json"})
    assert as_json.json()["paths"].keys() == served["paths"].keys()
    assert api.get("/api/schema?version=2&lang=de").text == text


def test_an_unknown_format_is_refused_in_json(api: Client) -> None:
    problem(api.get("/api/schema", {"Accept": "text/html"}), 406, "not_acceptable")
    problem(api.get("/api/schema?format=xml"), 404, "not_found")


def test_a_submit_view_documents_its_key_answers_and_headers(paths: Any) -> None:
    """The same for every kind."""
    posts = [p["post"] for url, p in paths.items() if "post" in p and not url.endswith("/cancel")]
    submits = [post for post in posts if "202" in post["responses"]]
    assert len(submits) >= 2
    for post in submits:
        key = next(p for p in post["parameters"] if p["name"] == "Idempotency-Key")
        assert (key["in"], key["required"]) == ("header", True)
        statuses = {"200", "202", "400", "401", "413", "415", "422", "429", "503"}
        assert set(post["responses"]) >= statuses
        for status in ("200", "202"):
            headers = post["responses"][status]["headers"]
            assert {"Location", "Retry-After", "Idempotent-Replayed", "ETag"} <= set(headers)
        for status in ("400", "401", "422", "429", "503"):
            assert list(post["responses"][status]["content"]) == ["application/problem+json"]
        assert post["security"] == [{"bearer": []}]


def test_the_shops_viewset_documents_its_optional_key(paths: Any) -> None:
    post = paths["/api/v1/reviews"]["post"]
    (key,) = post["parameters"]
    assert (key["name"], key.get("required", False)) == ("Idempotency-Key", False)
    assert {"409", "422"} <= set(post["responses"])
    assert "Idempotent-Replayed" in post["responses"]["201"]["headers"]
    (link,) = post["responses"]["201"]["links"]
    assert link == paths["/api/v1/reviews/{id}"]["get"]["operationId"]


def test_the_form_of_each_parameter_is_documented(paths: Any) -> None:
    """So a client that is made from the document sends nothing that is refused for its form."""
    listed = {p["name"]: p["schema"] for p in paths["/api/v1/operations"]["get"]["parameters"]}
    assert (listed["page_size"]["minimum"], listed["page_size"]["maximum"]) == (1, 200)
    assert {"purchases.purchase", "scripted.local"} <= set(listed["kind"]["enum"])
    assert "running" in listed["state"]["enum"]
    product = paths["/api/v1/products/{sku}"]["get"]["parameters"]
    (sku,) = (p["schema"] for p in product if p["name"] == "sku")
    assert sku == {"type": "string", "minLength": 1, "maxLength": 64}
    headers = {
        p["name"]: re.compile(p["schema"]["pattern"])
        for p in paths["/api/v1/purchases"]["post"]["parameters"]
        if p["name"] != "Prefer"  # any value is valid
    }
    key, if_match = headers["Idempotency-Key"], headers["If-Match"]
    assert key.search("order-4711:1")
    assert not [bad for bad in ("", "a b", "a,b", "é", "k" * 256) if key.search(bad)]
    assert all(if_match.search(good) for good in ("*", '"3"', '"3", "4"'))
    assert not if_match.search("3")


def test_the_form_of_each_body_is_documented(document: Any) -> None:
    schemas = document["components"]["schemas"]
    purchase = schemas["PurchaseInputWithVersionRequest"]
    assert purchase["additionalProperties"] is False
    sku = purchase["properties"]["sku"]
    assert (sku["minLength"], sku["maxLength"]) == (1, 64)
    assert [bool(re.search(sku["pattern"], text)) for text in ("a b", "  ", "a\0")] == [
        *(True, False, False)
    ]


def test_an_answer_links_to_what_takes_its_id(paths: Any) -> None:
    links = paths["/api/v1/purchases"]["post"]["responses"]["202"]["links"]
    assert set(links) == {"operations_retrieve", "operations_cancel"}
    assert links["operations_cancel"]["parameters"] == {"id": "$response.body#/id"}


def test_a_status_documents_if_none_match_and_304(paths: Any) -> None:
    get = paths["/api/v1/operations/{id}"]["get"]
    assert "If-None-Match" in [p["name"] for p in get["parameters"]]
    assert {"200", "304", "404"} <= set(get["responses"])
    assert {"ETag", "Retry-After"} <= set(get["responses"]["200"]["headers"])


def test_the_root_redirects_to_the_documentation(api: Client) -> None:
    for method in ("GET", "HEAD"):
        answer = api.http.request(method, "/")
        assert (answer.status_code, answer.headers["Location"]) == (302, "/api/docs")
    assert "swagger" in api.http.get("/", follow_redirects=True).text
    refused = api.http.post("/")
    problem(refused, 405, "method_not_allowed")
    assert refused.headers["Allow"] == "GET, HEAD"


@pytest.mark.parametrize("path", ["/api/docs", "/api/schema"])
def test_the_documentation_answers_any_query_and_refuses_other_methods(
    api: Client, path: str
) -> None:
    """Errors are JSON, although the document is YAML or HTML."""
    for query in ("version=%0d%0ax", "version=%00", "version=%c3%a9", "lang=%00", "lang=xx"):
        for method in ("GET", "HEAD", "OPTIONS"):
            assert api.http.request(method, f"{path}?{query}").status_code == 200, query
    options = api.http.options(path)
    assert options.headers["Allow"] == "GET, HEAD, OPTIONS"
    assert options.json()["name"]
    for method in ("POST", "PUT", "DELETE"):
        refused = api.http.request(method, path)
        problem(refused, 405, "method_not_allowed")
        assert refused.headers["Allow"] == "GET, HEAD, OPTIONS"


def test_the_documentation_page_needs_no_other_server(api: Client) -> None:
    """All its files come from this one."""
    page = api.get("/api/docs")
    assert page.status_code == 200
    assert "://" not in page.text.replace("http://www.w3.org", "")
    files = [part.split('"')[0] for part in page.text.split('"/static/')[1:]]
    assert files
    for file in files:
        assert api.get(f"/static/{file}").status_code == 200
    assert api.get("/static/admin/css/base.css").status_code == 200
    assert api.get("/static/../settings.py").status_code == 404
