from tests.operations.running.batches.app import kinds

kinds.declare()
