"""The dispatcher, which does what is due because time has passed.

=====================  ==============================================================
``presence``           keeps this process's row in the table of running processes
``turns``              dispatches while no other process does
``duties``             has the periodic functions that higher layers register
``dispatcher``         has the main loop
``helper_threads``     keeps an unresponsive server from holding up other work
``dependency_pacing``  limits wake-ups while a dependency is down or recovering
``trials``             sends the call that tries whether a dependency is back
=====================  ==============================================================

Start with ``dispatcher``. To give the dispatcher more work, call ``duties.add()``.
"""
