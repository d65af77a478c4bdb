"""The dispatcher: sends messages of due operations, finds lost messages, rescues operations.

=====================  =====================================================
``dispatcher``         makes the rounds
``window``             sizes what a kind has in the broker
``dependency_pacing``  sends little to a dependency that is down or recovers
``loss_detection``     finds messages that the broker has lost
``unknown_kinds``      says why operations of an unknown kind wait
=====================  =====================================================
"""
