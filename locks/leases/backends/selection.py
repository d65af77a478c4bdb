"""Which backend a lease uses: the one that the caller names, or ``SEKALI_LOCKS_BACKEND``."""

from locks.leases.backends.interface import Backend
from locks.leases.backends.memory import MemoryBackend
from locks.leases.backends.postgres import PostgresBackend
from locks.leases.backends.valkey.backend import ValkeyBackend
from sekali.conf import conf
from sekali.in_memory import is_in_memory

_BACKENDS: dict[str, Backend] = {"valkey": ValkeyBackend(), "postgres": PostgresBackend()}
_IN_MEMORY = MemoryBackend()


def backend_for(choice: Backend | str | None) -> Backend:
    """Return the backend with this name, or ``SEKALI_LOCKS_BACKEND`` for None.

    A backend object is returned as it is. An unknown name raises :class:`ValueError`.
    """
    if choice is None:
        choice = conf.LOCKS_BACKEND
    if not isinstance(choice, str):
        return choice
    if choice == "valkey" and is_in_memory(conf.LOCKS_URL):
        return _IN_MEMORY
    try:
        return _BACKENDS[choice]
    except KeyError:
        raise ValueError(f"There is no lease backend named {choice!r}.") from None
