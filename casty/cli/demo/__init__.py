"""`casty demo`: kill leaders and replace every node, then verify that no work was lost or duplicated."""
