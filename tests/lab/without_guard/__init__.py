"""An app that takes guards out of the platform, to prove that tests notice.

``WITHOUT_GUARD`` names the guards, separated by commas. Install it with
``EXTRA_APPS=…,tests.lab.without_guard``.
"""
