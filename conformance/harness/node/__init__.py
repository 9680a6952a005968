"""Starting, monitoring and stopping the nodes under test."""
