"""What all layers share: checks of arguments, containers, texts for errors, and the operating system."""
