"""The `store` profile, which tests any replicated key-value store through an adapter (spec/store.md).

Each case runs in its own Linux namespaces (see `conformance.suite.sandbox`). There, `Store` combines a
`Network`,
three or five nodes (`StoreNode`) and their clients (`AdapterClient`). The cases are in
`conformance.cases.store`.
"""
