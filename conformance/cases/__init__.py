"""The conformance cases, one module per topic. `conformance.case.load` discovers them."""
