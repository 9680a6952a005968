"""Records what nodes send during a case, and stores, checks and draws the resulting trace."""
