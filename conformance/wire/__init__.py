"""The suite's codec: a second implementation of `spec/wire.md` and of the values in `spec/messaging.md`.

It was written from the specification and shares no code with the library. Both are tested with the golden
vectors. Decoding is strict, but encoding allows invalid messages. In order of use:

1. `frame.FrameReader` splits a stream into `frame.Frame`s, and raises `FrameError` if it cannot continue.
2. `message.decode` returns a `Message` with the specified fields, or raises a `PayloadError`
   with the stage, code, rule, path and bytes of the error. `message.check` lists all errors.
3. `message.encode` encodes a message, valid or not, in canonical form. `frame.Frame` accepts any bytes.
   `msgpack_writer.Raw`, `Pairs` and `Ext` insert raw bytes, duplicate keys and arbitrary extension codes.
4. `describe` prints frames: `summary` as one line, `tree` field by field, `hexdump` with carets.

    reader = FrameReader()
    reader.feed(data)
    while frame := reader.next_frame():
        try:
            print(summary(decode(frame)))
        except PayloadError as error:
            print(error)
            print(hexdump(frame.encode(), error.start, error.end, error.path))

A frame is decoded in stages, which `examine` calls in order: `msgpack_reader` parses the payload into a tree
of values with their formats and positions; `schema` reads the fields by the tables in
`conformance._protocol`; `value` reads user values, with `extension`, `table` and `date_time`; `semantics`
checks the fields together. No stage recurses with the nesting of a payload before it has checked the depth, or
allocates memory on the basis of a declared length.

The codec does not check what it cannot know: which types a node accepts, which time zones exist, or whether a
frame names its real sender. It needs only the standard library.
"""
