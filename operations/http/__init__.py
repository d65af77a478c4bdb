"""What views are made of: authentication, limits, errors and idempotency keys.

Start with ``idempotency`` for ``@idempotent``, or with ``api_view``, the base of the REST API's
views. ``busy`` and ``middleware`` have the middleware that a project may install.

Django REST framework imports ``authentication`` while ``rest_framework.views`` itself is being
imported. That is why the views are in a package of their own, ``operations.api``.
"""
