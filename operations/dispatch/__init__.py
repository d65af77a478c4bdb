"""The dispatcher: does what is due because time has passed.

=====================  =====================================================
``dispatcher``         makes the rounds
``wake_ups``           sends a message for due work that has no taker
``dependency_pacing``  sends little to a dependency that is down or recovers
=====================  =====================================================
"""
