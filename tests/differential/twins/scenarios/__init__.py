"""Each scenario takes a site, causes a fault while the code is at a gate, and returns the harm."""
