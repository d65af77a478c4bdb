"""The calls that an operator selects, in any state, and the runs that act on them.

One path leads from a selection to its action, for calls and for dead letters:

=======================  =====================================================================
``query``                holds what an operator has selected
``actions``              cancels, runs again, replays or discards, and tells why it cannot
``plan``                 scans a selection for its items
``run_preview``          counts that scan
``runs``                 starts and controls a run, which stores that scan
``progress``             carries the runs out, step by step
``stored``               encodes runs and their items as earlier releases do
=======================  =====================================================================

The other modules serve that path:

=======================  =====================================================================
``filter_fields``        reads the texts of a filter
``call_filter``          tells which calls or operations a person means
``letter_filter``        adds what only a dead letter has, such as its error
``surprises``            finds the calls that nobody expects to run again
``interventions``        cancels operations, runs them now, or signals them
``run_again``            makes an ended call again
``holds``                tells what a run has to wait for
``followed_operations``  tells what becomes of the operations that a run has started
``shown``                hides the text in a run's filter and notes from viewers
``run_results``          tells why parts of a run have not succeeded
``unfinished_runs``      counts the runs that have not ended
``representation``       shows runs to programs
=======================  =====================================================================
"""
