"""A project for every release since 0.3.0. ``$MINOR`` names the release that fills its database."""

import os

MINOR = int(os.environ["MINOR"])
