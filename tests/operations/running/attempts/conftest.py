from tests.lab.worker_session import as_worker

__all__ = ["as_worker"]
