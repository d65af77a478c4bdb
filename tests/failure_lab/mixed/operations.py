from tests.failure_lab.mixed import kinds

kinds.declare()
