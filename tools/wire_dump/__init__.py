"""wire-dump, which decodes Casty's frames in a packet capture, a trace, hex text or live traffic.

The `read` package turns an input into events: `sources` detects the format, `capture` and `pcapng` read
packets, `packet` extracts TCP segments, `reassembly` orders them into streams, `stream` splits those into
frames, and `naming` replaces addresses with node ids. The `select` package filters and redacts events, and
`commands` has the subcommands.
"""
