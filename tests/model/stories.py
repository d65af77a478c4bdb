"""Sequences of steps that random runs would need long to find. Each takes a ``Machine``."""


def the_only_worker_with_the_task_is_off(m):
    m.call()
    for _ in range(3):
        m.dispatch_without_the_task()
        m.advance(72)


def a_busy_worker_holds_each_message(m):
    m.call()
    for seconds in (16, 24, 48, 88, 168):
        m.delay_message()
        m.advance(seconds)
        m.worker.dispatch()


def a_worker_cannot_reach_the_database(m):
    """Once the outage is long, it also leaves the backlog in the queue."""
    for _ in range(6):
        m.call(retries=0)
    m.cut_worker_off()
    m.work_off()
    m.advance(16)
    for seconds in (16, 24, 48, 88, 168):
        m.work_off()
        m.work_off()
        m.advance(seconds)
        m.require(len(m.world.queue()) >= 6, "the backlog stays in its queue", m.world.queue())
        m.other.dispatch()


def an_outage_is_short(m):
    for limit in (None, 600, None, 600):
        m.call(retries=0, limit=limit)
    backlog = m.world.queue()
    m.cut_worker_off()
    for _ in range(2):
        m.receive()
        m.go_on(m.worker.children[-1])
    m.advance(8)
    m.work_off(receives=False)
    m.require(m.world.queue() == backlog[2:], "a short outage leaves the queue alone", "")


def another_service_runs_the_task(m):
    m.call_other_service()
    for seconds in (16, 8, 24, 8):
        m.let_other_service_work()
        m.advance(seconds)
        m.worker.dispatch()


def the_broker_is_wiped_while_the_worker_is_away(m):
    m.call(retries=0)
    m.cut_worker_off()
    for seconds in (40, 8, 40, 8):
        for message in m.world.queue():
            m.world.take(message)
        m.advance(seconds)
        m.other.dispatch()


def a_commit_stalls(m):
    m.call(retries=0, stall="in its commit")
    m.work_off()
    m.end_stalls(commits=True)


def an_insert_arrives_late(m):
    m.call(retries=0, stall="on its way")
    m.work_off()
    m.end_stalls(commits=True)


def a_message_returns_after_its_row_was_pruned(m):
    m.call(retries=0)
    m.copy_message()
    m.work_off()
    m.advance(72)
    m.prune()
    m.require(not m.world.rows("SELECT FROM operations_operation"), "it was pruned", "")
    m.release_message()


def new_connections_are_refused(m):
    m.call(retries=0)
    m.work_off()
    m.advance(40)
    m.refuse_new_connections()
    m.call(retries=0)
    m.receive()
    m.go_on()
    m.advance(40)
    m.other.dispatch()


def claims_stall_again_and_again(m):
    m.call(retries=0)
    for _ in range(3):
        m.receive()
        m.go_on_while_commits_stall()
        m.catch_up()
        m.end_stalls(commits=True)
        m.advance(40)
        m.other.dispatch()


def an_ending_is_handed_over(m):
    m.call(retries=0)
    m.receive()
    m.go_on()
    m.go_on()
    m.go_on_while_commits_stall()
    m.end_stalls(commits=False)
    m.advance(40)
    m.other.dispatch()


def a_polling_task_loses_three_workers(m):
    m.call(retries=3)
    for _ in range(3):
        m.receive()
        m.go_on()
        m.kill_child()
        m.other.dispatch()
        m.work_off()
        m.advance(8)
        m.other.dispatch()


def _a_body_leaves_without_a_row(m):
    m.start_chord()
    m.receive()
    m.work_off(receives=False)
    m.receive()
    m.go_on()
    m.cut_worker_off()
    m.go_on()
    m.require(m.bodies_without_row, "an outage holds up no chord", m.world.queue())


def _runs_of_the_body(m):
    """Once the dispatcher has had the time to find the chord overdue."""
    m.finish()
    m.advance(16)
    m.finish()
    (body,) = m.chords
    return m.runs_of(body)


def a_chord_ends_in_an_outage(m):
    _a_body_leaves_without_a_row(m)
    m.require(_runs_of_the_body(m) == 1, "a body runs once", "although its worker has come back")


def a_chord_ends_in_an_outage_and_its_worker_dies(m):
    _a_body_leaves_without_a_row(m)
    m.kill_child()
    m.require(_runs_of_the_body(m) == 1, "a body runs once", "although it has left a marker")


def a_worker_dies_between_a_body_and_its_marker(m):
    """The one case in which a body may run twice, as the table of differences says."""
    _a_body_leaves_without_a_row(m)
    m.lose_markers()
    m.kill_child()
    m.require(_runs_of_the_body(m) >= 1, "a chord gets its body", "")
