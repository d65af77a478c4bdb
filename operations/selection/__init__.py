"""The calls that an operator selects, in any state, and the runs that act on them.

=======================  =====================================================================
``filter_fields``        reads the texts of a filter
``call_filter``          tells which calls or operations a person means
``letter_filter``        adds what only a dead letter has, such as its error
``interventions``        cancels operations, runs them now, or signals them
``run_again``            makes an ended call again
``replay_runs``          starts and controls a run
``run_items``            stores the dead letters or calls of a run
``run_preview``          shows what a run over dead letters would do
``bulk_runs``            previews and starts a run that cancels calls, or runs them again
``run_progress``         carries the runs out, step by step
``bulk_steps``           does the part of a step that is about calls
``holds``                tells what a run has to wait for
``followed_operations``  tells what becomes of the operations that a run has started
``run_results``          tells why parts of a run have not succeeded
``unfinished_runs``      counts the runs that have not ended
``representation``       shows runs to programs
=======================  =====================================================================
"""
