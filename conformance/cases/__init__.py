"""The conformance cases, in one package per group. `conformance.case.load` discovers them."""
