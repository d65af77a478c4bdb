"""Sekali's twin may lose, repeat, fail or serve stale no more than the plain one.

CI runs a sample, and the release suite the rest. ``CHAOS_SEED`` selects another sample.
"""

import os
import random
from contextlib import ExitStack, closing
from functools import cache

import pytest

from tests.differential.twins.harm import Harm
from tests.differential.twins.sites import PlainSite, SekaliSite
from tests.differential.twins.table import TABLE

pytestmark = pytest.mark.slow

SEED = int(os.environ.get("CHAOS_SEED") or 1)
FEATURES = sorted({twin.feature for twin in TABLE})
CONTROLS = [twin for twin in TABLE if twin.is_control]


def sampled(twins):
    """Parametrize a test with all these twins, of which CI runs one for each feature."""
    in_ci, generator = [], random.Random(SEED)
    for feature in FEATURES:
        short = [twin for twin in twins if twin.feature == feature and not twin.is_long]
        in_ci += generator.sample(short, min(1, len(short)))
    cases = [
        pytest.param(twin, id=twin.name, marks=() if twin in in_ci else pytest.mark.release)
        for twin in twins
    ]
    return pytest.mark.parametrize("twin", cases)


@pytest.fixture(scope="module")
def site_with(lab, migrated_template, tmp_path_factory):
    """Returns the site of a side: "plain", "sekali" or "control"."""
    with ExitStack() as stack:

        @cache
        def make(side):
            site_class = PlainSite if side == "plain" else SekaliSite
            site = site_class(lab, tmp_path_factory.mktemp("twins"), migrated_template, side)
            return stack.enter_context(closing(site))

        yield make


@sampled(TABLE)
def test_both_twins_do_what_the_table_says(twin, site_with, postgres):
    assert site_with("plain").play(twin) == twin.plain
    assert site_with("sekali").play(twin) == twin.sekali


@sampled(CONTROLS)
def test_without_its_guard_sekali_does_worse_than_plain(twin, site_with, postgres):
    assert site_with("control").play(twin).exceeds(twin.plain)


def test_sekali_does_worse_in_exactly_the_named_exceptions():
    worse = [twin.name for twin in TABLE if twin.sekali.exceeds(twin.plain)]
    assert worse == [twin.name for twin in TABLE if twin.exception]


def test_each_feature_has_a_twin_in_which_sekali_does_better():
    better = {twin.feature for twin in TABLE if twin.sekali.is_less_than(twin.plain)}
    assert sorted(better) == FEATURES


def test_less_of_one_harm_excuses_no_other():
    assert Harm(repeated=1).exceeds(Harm(lost=5))
    assert not Harm(repeated=1).is_less_than(Harm(lost=5))
