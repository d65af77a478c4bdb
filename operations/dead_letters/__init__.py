"""What people decide about: dead operations, unreadable messages and drifts.

======================  ======================================================================
``recorder``            moves messages from the dead letter queue into the table
``message_diagnosis``   tells why no worker could handle such a message
``drift``               records that our data and those of another service disagree
``groups``              counts the dead letters of each cause, and stores who looks after them
``blocked_operations``  finds what waits for a decision about a dead operation
``letter_filter``       tells which dead letters a person means
``access``              tells who may see and decide what
``obstacles``           tells why a replay run skips a dead letter
``holds``               tells what a replay run has to wait for
``payload_edit``        makes the new payload of a dead operation
``review``              decides about one dead letter
``replay_runs``         starts and controls a decision about many
``call_filter``         tells which calls or operations a person means
``bulk_runs``           previews and starts a run that cancels those, or runs them again
``bulk_steps``          does the work of such a run
``run_preview``         shows what a run over dead letters would do
``run_progress``        carries the runs out, step by step
``followed_operations`` tells what becomes of the operations that a run has started
``run_results``         tells why letters of a run have not succeeded
``unfinished_runs``     counts the runs that have not ended
``representation``      shows dead letters and runs to programs
``system_user``         owns the operations that the system itself submits
======================  ======================================================================
"""
