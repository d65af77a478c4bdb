from tests.operations.batches.app import kinds

kinds.declare()
