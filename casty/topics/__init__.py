"""Topics carry live messages to subscribers on all connected nodes, and know who is present.

Each module imports only from the rows above it:

    events       `Gap` and `Presence`, which a subscriber gets between the messages
    topic        `Topic`, the public interface
    subscribers  the backlog of one `async for` loop or actor
    hub          the subscribers of one system, by topic
    hub_topic    the implementation of `Topic`

`Topic.publish` passes a message to the hub, which offers it to each subscriber and never waits for one. On a
node, the hub is a `casty.remote.topic_links.LinkedHub`, which also sends it to the nodes that subscribe.
"""
