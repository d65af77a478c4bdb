"""The faults that several scenarios share. Afterwards, every server and a worker run again."""

import signal


def kill(site):
    site.lose_worker(signal.SIGKILL)
    site.start_worker()


def cold_shutdown(site):
    site.lose_worker(signal.SIGQUIT)
    site.start_worker()


def redis_restart(site):
    """The server of the locks and the cache comes back empty. The broker isn't affected."""
    site.redis.restart()


def database_restart(site):
    site.restart_database()
