"""The statement that takes a key is prepared only where a reset of the session does no harm."""

import pytest
from django.db import connection

from tests.lab.idempotent_site import OwnTransaction, is_replay, save, saved

pytestmark = pytest.mark.new_database


def run(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchall()


def plans():
    return run("SELECT name FROM pg_prepared_statements WHERE statement ~ 'storedresponse'")


def test_a_session_plans_it_once_and_may_be_reset(site):
    site.serve()
    assert [site.send(key=key).status_code for key in "12"] == [201, 201]
    assert len(plans()) == 1

    run("DEALLOCATE ALL")
    assert [is_replay(site.send(key="3")) for _ in range(2)] == [False, True]
    assert (saved(), len(plans())) == (3, 1)


def test_after_a_write_in_the_same_transaction_it_is_not_prepared(site):
    """A missing plan would roll that write back."""

    class WritesFirst(OwnTransaction):
        def initial(self, *args, **kwargs):
            save("earlier")
            super().initial(*args, **kwargs)

    site.serve(base=WritesFirst)
    assert [site.send(key=key).status_code for key in "12"] == [201, 201]
    assert (saved("earlier"), saved(), plans()) == (2, 2, [])
