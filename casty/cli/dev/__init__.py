"""`casty dev`: three local nodes of an application."""
