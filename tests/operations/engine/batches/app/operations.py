from tests.operations.engine.batches.app import kinds

kinds.declare()
