"""Runs the checks of ``doctor`` that are quick enough for an admin page."""

from typing import NamedTuple

from locks import LeaseUnavailable
from operations.operators.diagnostics.doctor.examination import (
    CHECKS,
    examine,
    failure,
    needing_only,
)
from operations.operators.diagnostics.doctor.finding import Finding
from operations.operators.diagnostics.doctor.work import leases_are_quick_to_check


class PageReport(NamedTuple):
    """The findings by check, and the names of the checks that have not run."""

    findings: dict[str, list[Finding]]
    left_out: list[str]


def examine_for_page(*, besides: str) -> PageReport:
    """Run the checks that ask only PostgreSQL and the lease server, which pages need anyway.

    A silent broker or cache would hold the page for many seconds, just when operators need it.

    :param besides: a check whose findings the page gets in another way
    """
    findings = {}
    names = needing_only({"PostgreSQL", "the lease server"})
    try:
        if not leases_are_quick_to_check():
            names.remove("leases")
    except LeaseUnavailable as error:
        findings["leases"] = [failure("leases", error)]
        names = needing_only({"PostgreSQL"})
    findings |= examine(name for name in names if name != besides)
    return PageReport(findings, [name for name in CHECKS if name not in {*findings, besides}])
