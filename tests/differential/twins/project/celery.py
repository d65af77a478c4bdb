from celery import Celery, signals

from tests.differential.twins.project import settings
from tests.differential.twins.world import world

app = Celery("twins", include=[settings.CODE])
app.set_default()  # for the web server's threads

if settings.USES_SEKALI:
    from operations.celery import make_durable

    make_durable(app, **({"rerun_lost": True} if settings.SIDE == "control" else {}))
else:
    # Plain Celery keeps no list of calls, so these receivers write one for the test.

    @signals.before_task_publish.connect
    def note_call(headers, **_):
        world.note("sent", headers["id"])

    @signals.task_prerun.connect
    def note_start(task_id, task, **_):
        if not task.acks_late:
            world.note("acknowledged early", task_id)

    @signals.task_postrun.connect
    def note_ending(task_id, state, **_):
        world.note(state, task_id)

    @signals.task_revoked.connect
    def note_revocation(request, **_):
        world.note("REVOKED", request.id)
