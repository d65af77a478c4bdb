"""The calls that an operator selects, in any state, and the bulk actions that act on them.

One path leads from a selection to its action, for calls and for dead letters:

=======================  =====================================================================
``query``                holds what an operator has selected
``actions``              cancels, runs again, replays or discards, and tells why it cannot
``plan``                 scans a selection for its items: the calls or dead letters
``run_preview``          counts that scan
``runs``                 starts and controls a bulk action, which stores that scan
``progress``             carries bulk actions out, step by step
``stored``               encodes bulk actions and their items for their tables
=======================  =====================================================================

The other modules serve that path:

=======================  =====================================================================
``filter_fields``        reads the texts of a filter
``call_filter``          tells which calls a person means
``letter_filter``        adds what only a dead letter has, such as its error
``unexpected_matches``   finds the calls that nobody expects to run again
``interventions``        cancels calls, runs them now, or signals them
``run_again``            makes an ended call again
``repeated_steps``       names the finished steps that such a call repeats
``waiting_decisions``    finds the replay or discard that is yet to act on a dead letter
``holds``                tells what a bulk action has to wait for
``pause_causes``         stores why a bulk action is paused
``followed_operations``  tells what becomes of the calls that a bulk action has started
``shown``                hides the text in a bulk action's filter and notes from viewers
``run_results``          tells why parts of a bulk action have not succeeded
``unfinished_runs``      counts the bulk actions that have not ended
``representation``       serializes bulk actions as JSON
=======================  =====================================================================

To change an action, start with its class in ``actions``. Put a reason to skip an item in its
``why_not()``, which both the preview and the run ask.
"""
