"""What people decide about: dead operations, unreadable messages and drifts.

======================  ======================================================================
``recorder``            moves messages from the dead letter queue into the table
``message_diagnosis``   tells why no worker could handle such a message
``drift``               records that our data and those of another service disagree
``groups``              counts the dead letters of each cause, and stores who looks after them
``blocked_operations``  finds what waits for a decision about a dead operation
``access``              tells who may see and decide what
``obstacles``           tells why a replay run skips a dead letter
``payload_edit``        makes the new payload of a dead operation
``review``              decides about one dead letter
``representation``      shows dead letters to programs
``system_user``         owns the operations that the system itself submits
======================  ======================================================================
"""
