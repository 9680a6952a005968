"""The profile `store`: tests any replicated store through an adapter (spec/store.md).

A case runs in namespaces of its own (`sandbox`). There it has a `Network`, three nodes (`StoreNode`) and
clients (`AdapterClient`). `Store` puts them together for the cases, which are in `conformance.cases.store`.
"""
