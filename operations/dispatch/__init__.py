"""The dispatcher: does what is due because time has passed.

=====================  =====================================================
``presence``           keeps a process's row in the record of nodes
``turns``              dispatches while no other process does
``duties``             has the periodic work of higher layers
``dispatcher``         makes the rounds
``helper_threads``     keeps a silent server from holding up other duties
``wake_ups``           sends a message for due work that has no taker
``dependency_pacing``  sends little to a dependency that is down or recovers
=====================  =====================================================
"""
