"""The admin's list of calls, and the forms that confirm an action on them."""

import re

from tests.operations.operators.dead_letters.pages import CARE, read

ADMIN = "/admin/operations"
LIST = "/admin/operations/operation/"


def found(client, **query):
    response = client.get(LIST, query)
    assert response.status_code == 200
    return {row.pk for row in response.context["cl"].result_list}


def confirmation(client, action, *ids, url=LIST, across=0):
    """Open the confirmation page; return a function that submits it."""
    form = {"action": action, "_selected_action": ids, "select_across": across}
    shown_at = client.post(url, {**form, "index": 0}).context["form"]["shown_at"].value()
    form |= {"reason": "incident", "shown_at": shown_at}
    return lambda **more: client.post(url, form | more, follow=True).text


def confirm(client, query, **pace):
    """Confirm a bulk action, and return the text of its preview."""
    page = client.get(f"{LIST}bulk/?{query}")
    form = CARE | pace | {"shown": page.context["shown"]}
    assert client.post(f"{LIST}bulk/?{query}", form).status_code == 302
    return page.text


def hidden_fields(client, url):
    return dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', read(client, url)))
